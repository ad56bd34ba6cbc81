"""KV block storage: the shared-memory arena, block pool, cache tiers, cluster directory, and the sidecar that serves them.

An ``arena`` is the memory, within the limits of ``machine_memory``. ``pool`` allocates its blocks and ``eviction`` chooses which
cached ones to drop; both work on the records in ``holds``, whose transitions are in ``hold_steps``. ``disk`` and ``objects`` are
the lower tiers. ``directory`` says which node stores a block, and ``redis_directory`` shares that between routers.

``daemon`` is the sidecar. ``socket_paths`` and ``device_export`` define the sockets that it shares with its engine.

Besides KV blocks, a pool can store *values*: byte strings under a client's key, whose first block is their *head*
(``value_heads``). ``order`` keeps replaced and deleted values from coming back. Read ``pool/allocator.py`` first.
"""
