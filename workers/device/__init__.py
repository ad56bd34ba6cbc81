"""Moves KV pages between an engine's device and the host memory that its sidecar can access, for any engine.

Read ``copier`` first. A *download* copies from the device to the host, and an *upload* the other way. The *staging pool* is
pinned host memory, in which a *slot* holds one block. A *lease* is a claim on slots, and an *extent* is a contiguous byte range.

- ``pages`` describes pages and copies, and lays out the staging pool.
- ``base`` is the device interface, ``accelerator`` implements it with torch, and ``adapters`` selects an implementation.
- ``copier`` runs copies in the background, ordered by events. ``small_copies`` moves indices and results on the current stream.
- ``bounce`` passes copies of unpinned host memory through pinned buffers, and ``tensor_copies`` does so for a client's tensors.
- ``slots`` decides which transfer may use which part of the staging pool.

``pinning`` pins host memory within the budget of ``page_tables``, and ``cache_map`` describes a cache for the direct paths. Only
``small_copies``, ``tensor_copies``, ``accelerator`` and its helpers ``cuda_calls`` and ``cuda_driver`` import torch.
"""
