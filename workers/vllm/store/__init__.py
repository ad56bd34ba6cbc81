"""The connector's use of the KV store, a sidecar pool that outlives the engine.

The ranks on a host share one pool, as ``sharing`` describes. In the scheduler process, ``scheduler`` reads vLLM's requests,
``planner`` decides what to read and write, and ``index`` makes the pool's calls. In each rank, ``worker`` has ``rank`` copy
its part of the blocks. ``chains`` says which blocks a prefix needs and derives their keys, ``tails`` chooses where windows and
states are stored, ``blocks`` keeps vLLM from reusing them, and ``messages`` has what these parts exchange.
"""
