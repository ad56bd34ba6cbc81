"""Mirrors an engine's prefix cache from its KV events, so that routers know which prompts it has cached.

An engine does this for the feed that it sends to routers, and a router does it for an engine without a feed. Read ``events``
first, which applies the events to a ``tree``. A block's *name* is the engine's own hash of it. A *run* has the routers' hashes of
consecutive blocks, and its *key* is the first of them.
"""
