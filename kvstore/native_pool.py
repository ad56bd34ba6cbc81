"""Exposes the C++ extension's classes for per-block state, which native_pool.pyi describes.

They do no I/O. Each name is None if the extension is not available.
"""

from kvferry.transfer import native

IS_AVAILABLE = native.block_state is not None
KeyMap = getattr(native.block_state, "KeyMap", None)
Match = getattr(native.block_state, "Match", None)
Ranking = getattr(native.block_state, "Ranking", None)
Table = getattr(native.block_state, "Table", None)
