"""Continues a response on SGLang that another instance has begun, after a migration or a failover. Read ``server`` first.

A *trail* is the record of a response's output so far, which the router keeps and passes to the next instance. Its *computation*
says what produced that output: the weights, adapter, prompt and settings.

These modules run in the API server. In the schedulers, ``compat.resume`` gives a request its earlier output.

- ``server`` hooks into SGLang, and ``results`` records and replays a request's outputs.
- ``request_check`` and ``settings`` compare a request with the computation of its trail.
- ``offers`` asks the schedulers for the KV of a request that migrates to another instance.
- ``aliases`` lets a client abort a request that runs under a new ID.
"""
