"""KV memory with prefix caching. As in vLLM, sequences share full blocks, and the least recent one is evicted from its end."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(slots=True)
class Allocation:
    """A sequence's memory: the cached blocks that it pins, and tokens that only it can use."""

    keys: Sequence[int]
    num_private_tokens: int


class KvCache:
    """The KV memory of an engine or a store."""

    def __init__(self, max_tokens: int, block_tokens: int) -> None:
        self._max_tokens = max_tokens
        self._block_tokens = block_tokens
        self._pins: dict[int, int] = {}
        self._idle: OrderedDict[int, None] = OrderedDict()
        self._num_private_tokens = 0

    @property
    def num_used_tokens(self) -> int:
        """The tokens that cannot be evicted."""
        return self._num_private_tokens + len(self._pins) * self._block_tokens

    @property
    def num_free_tokens(self) -> int:
        return self._max_tokens - self.num_used_tokens

    def match(self, keys: Sequence[int]) -> int:
        """Return the length of the cached prefix in tokens."""
        for index, key in enumerate(keys):
            if key not in self._idle and key not in self._pins:
                return index * self._block_tokens
        return len(keys) * self._block_tokens

    def allocate(self, keys: Sequence[int], num_tokens: int) -> Allocation | None:
        """Pin the cached prefix and reserve the rest of ``num_tokens``, or return None if there is no room."""
        num_cached = self.match(keys)
        hits = keys[: num_cached // self._block_tokens]
        if self.num_used_tokens + num_tokens - sum(key in self._pins for key in hits) * self._block_tokens > self._max_tokens:
            return None
        self._pin(hits)
        self._num_private_tokens += num_tokens - num_cached
        self._evict()
        return Allocation(hits, num_tokens - num_cached)

    def publish(self, allocation: Allocation, keys: Sequence[int]) -> None:
        """Make the computed blocks available to other sequences. ``keys`` must extend the allocation's."""
        added = keys[len(allocation.keys) :]
        self._pin(added)
        allocation.keys = keys
        allocation.num_private_tokens -= len(added) * self._block_tokens
        self._num_private_tokens -= len(added) * self._block_tokens

    def grow(self, num_tokens: int) -> None:
        """Take memory for generated tokens. Each sequence must add its part to its allocation before it releases that."""
        self._num_private_tokens += num_tokens
        self._evict()

    def release(self, allocation: Allocation) -> None:
        self._num_private_tokens -= allocation.num_private_tokens
        for key in reversed(allocation.keys):
            if count := self._pins.pop(key) - 1:
                self._pins[key] = count
            else:
                self._idle[key] = None

    def lease(self, keys: Sequence[int]) -> Allocation:
        """Pin the cached prefix until it is released."""
        hits = keys[: self.match(keys) // self._block_tokens]
        self._pin(hits)
        return Allocation(hits, 0)

    def save(self, keys: Sequence[int]) -> None:
        """Cache blocks without pinning them, as a store does."""
        for key in reversed(keys):
            if key not in self._pins:
                self._idle[key] = None
                self._idle.move_to_end(key)
        self._evict()

    def _pin(self, keys: Sequence[int]) -> None:
        for key in keys:
            self._idle.pop(key, None)
            self._pins[key] = self._pins.get(key, 0) + 1

    def _evict(self) -> None:
        for _ in range(len(self._idle) - (self._max_tokens - self.num_used_tokens) // self._block_tokens):
            self._idle.popitem(last=False)
