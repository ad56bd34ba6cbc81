"""The cache feed, through which vLLM and SGLang report their prefix caches to routers.

Start with ``log``, which follows the engine's KV events in its scheduler. Each router is a *subscriber*, which gets a snapshot
and then numbered *updates*. An update lists the *runs* of consecutive cached blocks that have changed. ``route`` streams the
updates from an API server.
"""
