"""Transfers KV from one Python client's paged cache to another's. Read ``paged_cache`` first.

``paged_cache`` has the public classes for sending and receiving. ``transfer`` connects a cache to its staging buffers in host
memory and to the transfer logic in :mod:`kvferry.workers.handoff`. ``direct_cache`` sets up GPU-to-GPU transfers. ``groups`` and
``group_loads`` handle caches with several block tables or array shapes.

A *cache group* is a set of arrays that share a block table. To transfer groups through host memory, the sender *packs* slices
(*pieces*) of the arrays into staging buffers, and the receiver unpacks them in the same order.

A *credit* is a batch of the receiver's staging buffers, together with the requests that ask senders to fill them.

A *view* presents a group's equally sharded arrays as a plain KV cache, so that RDMA or NIXL can transfer them directly.
"""
