"""Hands KV from one client's paged cache to another's. Read ``paged_cache`` first.

- ``paged_cache`` has the public classes for sending and receiving.
- ``transfer`` keeps a cache attached to its staging pool and to the hand-off engine in :mod:`kvferry.workers.handoff`.
- ``direct_cache`` opens the direct paths between devices.
- ``groups`` and ``group_loads`` serve caches with several block tables, or with arrays of different shapes.

A *cache group* is a set of arrays that share a block table. Groups are *packed* for a hand-off: sender and receiver copy the same
slices (*pieces*) of their arrays to or from host staging slots in the same order. A *credit* is a batch of receive slots, with
the requests that make senders fill them. A *view* presents equally sharded arrays of one group to a direct (RDMA or NIXL) path as
if they were a plain KV cache.
"""
