"""Decides which writes a receiver accepts, and when their blocks may be reused. Pure (no I/O).

A *grant* lets *writers*, the sending ranks, fill some blocks of a pool. Its *window* is the bytes that they may modify, and has
*quiesced* once it is closed and no write is in progress. The receiver then *adopts* the blocks of a complete grant.

Read ``table`` first. It tracks every grant of a pool, ``states`` has the transitions of one grant, and ``arrivals`` records the
pages and checksums that its writers have delivered.
"""

from kvferry.transfer.grants.states import (
    TRANSITIONS,
    CheckPages,
    CloseWindow,
    Command,
    Completed,
    Failed,
    FreeBlocks,
    GrantEvent,
    GrantState,
    OpenWindow,
)
from kvferry.transfer.grants.table import GrantTable, find_writable_planes, writable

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
