"""Disk tier: KV blocks cached on local disks.

A *slot* is the space of one block, a *record* says which block a slot holds, and a *format* is the files for one layout and
fingerprint. A record's ``turn`` is the timestamp of its write. Read ``records.py`` first, and then ``index.py``.

``records`` is the stored format and ``files`` its I/O. ``formats`` shares a directory between models, ``stripes`` joins several
directories, and ``inactive`` reads a format that is not in use. ``backlog`` queues writes, and ``tiers`` merges the changes of
memory and disk.

``index`` allocates slots, and ``victims`` decides what it evicts. It is built from ``record_table``, ``key_table``,
``free_slots`` and ``slot_queues``, which keep ``rows`` in flat arrays. ``loading`` fills it, and ``search`` scans it.
"""
