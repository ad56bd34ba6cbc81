"""Marks the keys of a hybrid model's tails (its sliding windows and recurrent states).

Every tier and peer can then tell them from the blocks of a prefix.

The marker is stored data; see docs/reference/compatibility.md. It leaves the first bytes random, which users see, and the last
ones, which select a partition in Redis. One in 2^32 other keys has it by chance, which affects only ``kvferry blocks``.
"""

from __future__ import annotations

from kvferry.keys import BlockKey, Fingerprint

_MARKER = b"tail"
_START = 8
_END = 12


def mark_tail(key: BlockKey) -> BlockKey:
    return BlockKey(key[:_START] + _MARKER + key[_END:])


def is_tail(key: BlockKey) -> bool:
    return key[_START:_END] == _MARKER


def may_have_tails(fingerprint: Fingerprint) -> bool:
    """Return whether a store with this fingerprint holds the blocks of a hybrid model on vLLM."""
    return ", windows (" in fingerprint.dtype
