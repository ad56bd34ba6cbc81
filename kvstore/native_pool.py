"""Exposes the C++ extension's classes and functions for per-block state, which native_pool.pyi describes.

They do no I/O. Each name is None if the extension is not available.
"""

from kvferry.native import core

_pool = getattr(core, "pool", None)

IS_AVAILABLE = _pool is not None
EntryTable = getattr(_pool, "EntryTable", None)
KeyMap = getattr(_pool, "KeyMap", None)
Match = getattr(_pool, "Match", None)
Ranking = getattr(_pool, "Ranking", None)
Table = getattr(_pool, "Table", None)
find_changes = getattr(_pool, "find_changes", None)
hash_names = getattr(_pool, "hash_names", None)
read_lookup = getattr(_pool, "read_lookup", None)
read_sizes = getattr(_pool, "read_sizes", None)
scatter_values = getattr(_pool, "scatter_values", None)
write_values = getattr(_pool, "write_values", None)
