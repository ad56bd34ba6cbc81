"""Exposes the C++ extension's classes and functions for per-block state, which native_pool.pyi describes.

They do no I/O.
"""

from kvferry.native import core

_pool = core.pool

EntryTable = _pool.EntryTable
KeyMap = _pool.KeyMap
Match = _pool.Match
Ranking = _pool.Ranking
Table = _pool.Table
find_changes = _pool.find_changes
hash_names = _pool.hash_names
read_lookup = _pool.read_lookup
read_sizes = _pool.read_sizes
scatter_values = _pool.scatter_values
write_values = _pool.write_values
