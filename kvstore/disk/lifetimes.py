"""Learns how long the disk should keep each class of blocks after they leave memory. Pure (no I/O).

A *class* is a group of blocks with a similar history of use, as assigned by the pool's adaptive eviction policy. Time is counted
in uses of the disk's index, not in seconds, so a lifetime that was granted in a quiet hour ends sooner in a busy one.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from zlib import crc32

from kvferry.keys import BlockKey
from kvferry.kvstore.eviction.adaptive.hazards import ReuseModel

# The model that predicts block reuse learns from a sample of at most about _MAX_SAMPLED of a full disk's keys. Even on a small
# disk it takes only the fraction _MAX_RATE, because neighboring blocks are reused together and add little information.
_MAX_SAMPLED = 4096
_MAX_RATE = 1 / 8
# These set how much history the model that predicts block reuse learns from. It samples the latest blocks evicted from memory,
# going back _WINDOW_DISKS times the disk's capacity. The number of samples is clamped to [_MIN_WINDOW, _MAX_WINDOW].
_WINDOW_DISKS = 32
_MIN_WINDOW = 1 << 10
_MAX_WINDOW = 1 << 15
# How often the model that predicts block reuse is refitted: this many times per disk's worth of blocks evicted from memory.
_FITS_PER_DISK = 8
# At least this many sampled blocks must be evicted from memory between two fits of the model that predicts their reuse.
_MIN_FIT_INTERVAL = 128
# The disk tier's clock ticks once per use of a block, but the model that predicts reuse expects seconds. As many ticks as the
# disk has slots are converted to this many seconds.
_MODEL_SECONDS_PER_DISK = 64.0
_MAX_USES_PER_SLOT = 32
# The disk evicts blocks in order of their last use plus a predicted lifetime. This factor scales the predictions down, which
# brings the order closer to LRU. Noisy predictions then cost fewer hits when all blocks are about equally likely to be reused.
_SHRINKAGE = 0.5


class Lifetimes:
    """Predicts how long the disk tier should keep each block after its eviction from memory.

    Time is measured by counting accesses to the disk's blocks, not in seconds.

    Args:
        num_slots: The disk's capacity in blocks.
        num_mirrored: How many of the disk's blocks are also in host memory.

    Attributes:
        max_lifetime: The upper bound on a prediction.
    """

    def __init__(self, class_shape: tuple[int, ...], num_slots: int, num_mirrored: int) -> None:
        rate = min(_MAX_SAMPLED / num_slots, _MAX_RATE)
        self.max_lifetime = _MAX_USES_PER_SLOT * num_slots
        self._max_hash = int(rate * (1 << 32))
        self._room = int(rate * max(num_slots - num_mirrored, num_slots / 4))
        self._window = min(max(_WINDOW_DISKS * self._room, _MIN_WINDOW), _MAX_WINDOW)
        self._model = ReuseModel(class_shape, self._window)
        self._seconds_per_use = _MODEL_SECONDS_PER_DISK / num_slots
        # Maps each sampled block that was evicted from memory to (observation ID, eviction time). If the block is used again, the
        # reuse model is told how long that took.
        self._waiting: OrderedDict[BlockKey, tuple[int, int]] = OrderedDict()
        self._lifetimes = [0] * math.prod(class_shape)

    def begin(self, key: BlockKey, class_: int, now: int) -> int:
        """Record that a block was evicted from memory, and return how long the disk cache should keep it.

        The result and ``now`` are not in seconds. They use a logical clock that counts uses of the disk cache's blocks.
        """
        if crc32(key) < self._max_hash:
            release = self._model.add_release(class_, now * self._seconds_per_use)
            self._waiting[key] = release, now
            if len(self._waiting) > self._window:
                self._waiting.popitem(last=False)
            if release > self._room and not release % max(self._room // _FITS_PER_DISK, _MIN_FIT_INTERVAL):
                seconds = self._model.fit_lifetimes(self._room, now * self._seconds_per_use)
                self._lifetimes = (_SHRINKAGE * seconds / self._seconds_per_use).clip(0, self.max_lifetime).astype(int).tolist()
        return self._lifetimes[class_]

    def end(self, key: BlockKey, now: int) -> None:
        """Tell the model that predicts reuse that an evicted block is back in host memory.

        This counts as a reuse whether or not the disk still had the block.
        """
        if (found := self._waiting.pop(key, None)) is not None:
            self._model.add_reuse(found[0], 1.0, (now - found[1]) * self._seconds_per_use)
