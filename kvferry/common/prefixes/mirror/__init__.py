"""Mirrors an engine's prefix cache from its KV events, so that routers know which prompts it has cached.

The mirror normally runs inside the engine, which streams its changes to routers. For an engine without that stream, the router
keeps the mirror. Read ``events`` first, which applies the events to the data structure in ``tree``.

Each block has two hashes: the engine's own, called its *name*, and one that routers can compute from a prompt's tokens. A *run*
lists the router hashes of consecutive blocks, and the first of them is the run's *key*.
"""
