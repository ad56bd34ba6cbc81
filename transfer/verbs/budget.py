"""Divides a device's queue pairs among links. Pure (no I/O)."""

from __future__ import annotations


def most_rails(limit: int, others: int, links: int) -> int:
    """Return how many queue pairs (rails) one peer connection (link) may have on an RDMA device. The result is at least 1.

    Half of the device's limit is reserved for other processes and for each future link's first queue pair. The unused part of the
    other half is divided by the number of links, so that early links cannot take it all.

    Args:
        limit: Maximum number of queue pairs on the device.
        others: Number of queue pairs that other links use.
        links: Number of links on the device, including this one.
    """
    return max(1, (limit // 2 - others) // links)
