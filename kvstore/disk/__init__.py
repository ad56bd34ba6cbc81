"""Disk tier: KV blocks cached on local disks.

``records`` is the stored format and ``files`` its I/O. ``formats`` shares a directory between models, ``stripes`` joins several
directories, and ``inactive`` reads a format that is not in use. ``index`` allocates slots, ``backlog`` queues writes, and
``tiers`` merges the changes of memory and disk.
"""
