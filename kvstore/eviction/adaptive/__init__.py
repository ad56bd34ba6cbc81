"""Eviction that learns from the traffic when each kind of prefix is used again.

``history`` sorts released blocks into classes, ``hazards`` learns each class's chance of reuse by age, and ``policy`` evicts
the blocks that promise the fewest hits per second of memory. ``guard`` falls back to LRU while that does better.
"""

from kvferry.kvstore.eviction.adaptive.policy import Adaptive

__all__ = ["Adaptive"]
