"""Makes random values for a store with small blocks, and counts those on disk."""

import random

BLOCK = 4096
SMALL = {"value_block_bytes": BLOCK}


def make(nbytes, seed=0):
    return random.Random(seed).randbytes(nbytes)


def count_on_disk(sidecar):
    return (disk := sidecar.status("store0").disk) and disk.blocks
