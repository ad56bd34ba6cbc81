"""Decides which writes a receiver accepts, and when their blocks may be reused. Pure package.

``table`` tracks every grant of a pool, ``states`` has the transitions of one grant, and ``arrivals`` records the pages and
checksums that its writers have delivered.
"""

from kvferry.transfer.grants.table import (
    TRANSITIONS,
    CheckPages,
    CloseWindow,
    Command,
    Completed,
    Failed,
    FreeBlocks,
    GrantEvent,
    GrantState,
    GrantTable,
    OpenWindow,
    find_writable_planes,
    writable,
)

__all__ = [
    "TRANSITIONS",
    "CheckPages",
    "CloseWindow",
    "Command",
    "Completed",
    "Failed",
    "FreeBlocks",
    "GrantEvent",
    "GrantState",
    "GrantTable",
    "OpenWindow",
    "find_writable_planes",
    "writable",
]
