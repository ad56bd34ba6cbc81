"""The engines' half of resuming a stream, in their API servers. :mod:`kvferry.common.protocol.trails` describes the protocol.

``middleware`` handles the router's headers. Each request that has them gets a ``stream``, to which the engine's adapter reports
its outputs, and whose ``events`` are numbered, compared with the earlier ones and given the IDs that the client knows.
``timing`` is a second middleware, which reports how long tokenizing took.
"""
