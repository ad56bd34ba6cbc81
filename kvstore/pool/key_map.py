"""An ordered map of block keys, for state that grows with a pool. Pure (no I/O).

A dictionary takes over 100 bytes per key, and stops the process for 0.1 s per million keys whenever it is rebuilt. The map in
kvferry's C++ extension takes 32 bytes plus the value, grows a little with each insertion, and is invisible to the garbage
collector.
"""

from __future__ import annotations

from kvferry.kvstore.native_pool import KeyMap


def create_key_map(value_bytes: int = 0) -> KeyMap:
    """Return an empty ordered map from block keys to bytes. Values may have any size, but ``value_bytes`` is the most compact."""
    return KeyMap(value_bytes)
