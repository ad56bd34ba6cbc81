"""Router code that only engines with an earlier release of kvferry need. The router imports it when it meets such an engine.

``cache_feed`` polls a vLLM instance for changes to its prefix cache, which current releases stream instead.
"""
