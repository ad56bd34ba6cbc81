"""Makes random values for a store with small blocks, counts those on disk, and skews the clocks that order them."""

import random
import time
from contextlib import contextmanager

import pytest

BLOCK = 4096
SMALL = {"value_block_bytes": BLOCK}
HOUR = 3600 * 10**9


def make(nbytes, seed=0):
    return random.Random(seed).randbytes(nbytes)


def count_on_disk(sidecar):
    return (disk := sidecar.status("store0").disk) and disk.blocks


@contextmanager
def skewed(nanoseconds):
    """Give the sidecars that start in this context a wrong clock."""
    read = time.time_ns
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time_ns", lambda: read() + nanoseconds)
        yield
