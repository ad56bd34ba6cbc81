"""Resumes streams on vLLM.

In the API server, ``server`` hooks into vLLM, ``generation`` replays and records results, and ``request_check`` compares a
request with its trail.

In the engine core, ``core`` hooks into vLLM, ``scheduler`` gives a request its earlier output, ``model_check`` compares the
weights and the adapter, and ``handoffs`` schedules the hand-offs of moving requests. ``messages`` pass between the two.
"""
