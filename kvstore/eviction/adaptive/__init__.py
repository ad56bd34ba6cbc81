"""Eviction that learns from the traffic when each kind of prefix is used again.

``history`` sorts released blocks into classes, ``hazards`` learns each class's chance of reuse by age, and ``policy`` evicts the
blocks that promise the fewest hits per second of memory. ``guard`` falls back to LRU while that does better.

A *visit* is one use of consecutive blocks, and a *run* is the blocks of a visit that are still cached. A *class* groups visits by
their kind (such as new or reused blocks), the conversation's number of turns, the pause between turns, and the number of blocks.
A *hazard* is the chance of reuse at a given age. Read ``policy.py`` first.

Whether a response ended in a tool call is not a feature, because only the API server's parser knows it. It would add 0.3 to 1.2
points to the hit ratios on the agent trace. The disk tier cannot rank millions of blocks for each eviction, so it gives each
class a lifetime instead.
"""

from kvferry.kvstore.eviction.adaptive.policy import Adaptive

__all__ = ["Adaptive"]
