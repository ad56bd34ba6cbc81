"""What vLLM's and SGLang's API servers share to continue a response on another instance. Read ``middleware`` first.

An engine adds a *record* of its new output to each event of a stream. The router keeps these records, the *trail*, and passes
them to the next instance. A trail's *computation* says what produced it: the weights, adapter, prompt and settings. A
*difference* names the mismatch for which an instance refuses a trail. A *silent event* carries only a record, and does not reach
the client. :mod:`kvferry.common.protocol.trails` describes the protocol.

- ``middleware`` handles the router's headers, and gives each request a ``stream``, to which the engine reports its outputs.
- ``events`` compares replayed events with the earlier ones, and restores the IDs that the client knows.
- ``computation`` and ``room`` decide whether an instance can accept a request.
- ``servers`` and ``server_sockets`` let an instance's API servers call each other.
- ``departure`` decides when a stopping instance may exit.
- ``timing`` is a second middleware, which reports how long tokenizing took.
"""
