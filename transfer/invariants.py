"""Assertion helper for ``check_invariants`` methods that stays active under ``python -O``."""

from __future__ import annotations


def hold_true(condition: bool, what: str) -> None:
    """Raise AssertionError if ``condition`` is false. ``what`` states the invariant."""
    if not condition:
        raise AssertionError(f"invariant violated: {what}")
