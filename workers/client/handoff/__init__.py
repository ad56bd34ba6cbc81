"""Hands KV from one client's paged cache to another's. Read ``paged_cache`` first.

- ``paged_cache`` has the public classes for sending and receiving.
- ``transfer`` keeps a cache attached to its staging pool and to the hand-off engine in :mod:`kvferry.workers.handoff`.
- ``direct_cache`` opens the direct paths between devices.
- ``groups`` and ``group_loads`` serve caches with several block tables, or with arrays of different shapes.

Such *cache groups* are *packed*: both sides copy the same *pieces* of their arrays to or from staging slots in the same order. A
*credit* is a batch of receive slots, with the requests that make senders fill them. A *view* presents arrays of one form to a
direct path as if they were a plain KV cache.
"""
