"""Continues a response on vLLM that another instance has begun, after a migration or a failover. Read ``server`` first.

A *trail* is the record of a response's output so far, which the router keeps and passes to the next instance. Its *computation*
says what produced that output: the weights, adapter, prompt and settings. A *difference* names the mismatch for which an instance
refuses to continue.

In the API server, ``server`` hooks into vLLM, ``generation`` replays and records results, and ``request_check`` compares a
request with its trail.

In the engine core, ``core`` hooks into vLLM, ``scheduler`` gives a request its earlier output, ``model_check`` compares the
weights and the adapter, and ``handoffs`` schedules the KV hand-offs of requests that migrate to another instance. ``messages``
defines what the API server and the engine core exchange.
"""
