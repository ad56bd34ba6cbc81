"""Disk tier: KV blocks cached on local disks.

A *slot* is the disk space for one block. A *record* says which block a slot holds, and its ``turn`` field is the timestamp of the
write. A *format* is the set of files for one model and KV layout. Read ``records.py`` first, and then ``index.py``.

``records`` defines the on-disk encoding, and ``files`` does the I/O. ``formats`` shares a directory between models, ``stripes``
spreads blocks over several directories, and ``inactive`` reads the files of a model that is not in use. ``backlog`` queues
writes. ``tiers`` reports changes to the blocks in memory and on disk as one feed.

``index`` allocates slots, and ``victims`` chooses the blocks to evict. ``loading`` fills the index, and ``search`` scans it. Its
data structures are in ``record_table``, ``key_table``, ``free_slots``, ``slot_queues`` and ``rows``.

Reads and writes pass through staging buffers. Reading straight into the arena would save a copy, but a hung disk would then hold
blocks indefinitely, or overwrite reallocated ones. The writer takes no lease, which would withhold the block's entire prefix from
allocation and count as a cache hit. It discards its copy if the block was evicted meanwhile.
"""
