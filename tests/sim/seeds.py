"""Chooses the seeds that a simulation explores."""

from random import SystemRandom


def new_seeds(count: int) -> range:
    """Seeds that hardly anybody has tried before."""
    first = SystemRandom().randrange(10**9)
    return range(first, first + count)
