"""Seeded contents for large buffers."""

import numpy as np


def draw_bytes(seed, nbytes):
    """Return an array of random bytes. Drawing whole words is several times faster than ``Generator.integers``."""
    words = np.random.SFC64(seed).random_raw(-(-nbytes // 8))
    return words.view(np.uint8)[:nbytes]
