"""Divides a device's queue pairs among links. Pure (no I/O)."""

from __future__ import annotations

__all__ = ["most_rails"]


def most_rails(limit: int, others: int, links: int) -> int:
    """Return the maximum number of rails for one link on a device, which is at least 1.

    Half of the queue pairs are reserved for other processes and for the first rails of future links. A link gets an equal share
    of what remains of the other half, so that links created later can still have several rails.

    Args:
        limit: Maximum number of queue pairs on the device.
        others: Number of queue pairs that other links use.
        links: Number of links on the device, including this one.
    """
    return max(1, (limit // 2 - others) // links)
