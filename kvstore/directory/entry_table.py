"""A compact set of (block key, tag) pairs, for the embedded directory. Pure (no I/O).

An entry is one 64-bit word: 48 bits of the key's hash, and a 16-bit tag. Another 14 bits of the hash select one of a fixed number
of sorted arrays, so growth never moves more than one of them. Keys with the same 62 bits are confused, which at worst costs a
needless request to a holder, or a resync.
"""

from __future__ import annotations

from kvferry.kvstore.native_pool import EntryTable

NUM_TAGS = 1 << 16
# With 100 million entries, an insertion moves 25 KB on average.
_NUM_BUCKETS = 1 << 14


def create_entry_table() -> EntryTable:
    return EntryTable(_NUM_BUCKETS)
