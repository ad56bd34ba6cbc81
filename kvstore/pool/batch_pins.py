"""Pins a prompt that SGLang's HiCache has stored in batches, each of which is a prefix of its own to the pool. Pure (no I/O)."""

from __future__ import annotations

from collections.abc import Sequence

from kvferry.keys import BlockKey
from kvferry.kvstore.pool import BlockPool, prompts
from kvferry.types import Pin


class BatchPins:
    """Remembers the batches of each pinned prompt, so that unpinning one keeps those that it shares with another.

    A batch is identified by its last key. A prompt of another engine is a single batch.
    """

    def __init__(self) -> None:
        self._earlier: dict[BlockKey, tuple[BlockKey, ...]] = {}  # The other batches of each prompt, by its last one.

    def pin(self, pool: BlockPool, last: BlockKey, earlier: Sequence[BlockKey], pin: Pin) -> int:
        """Pin all batches or none, and return the number of blocks. Raises OutOfBlocksError."""
        if last not in pool.stored():
            return 0
        num_blocks = pool.pin((*earlier, last), pin)
        self._earlier = {key: batches for key, batches in self._earlier.items() if key in pool.pinned}
        self._earlier[last] = tuple(dict.fromkeys((*self._earlier.get(last, ()), *earlier)))
        return num_blocks

    def list_prompts(self, pool: BlockPool) -> dict[BlockKey, tuple[BlockKey, ...]]:
        """Return the earlier batches of each pinned prompt, by its last batch."""
        known = {last: earlier for last, earlier in self._earlier.items() if last in pool.pinned}
        covered = set(known).union(*known.values())
        return known | dict.fromkeys(set(pool.pinned) - covered, ())

    def unpin(self, pool: BlockPool, last: BlockKey, earlier: Sequence[BlockKey]) -> tuple[int, list[BlockKey]]:
        """Unpin a prompt. Return the number of blocks, as ``pin_prompt`` counts them, and the batches that no prompt needs."""
        was_pinned = last in self._earlier
        batches = dict.fromkeys((last, *self._earlier.pop(last, ()), *earlier))
        needed: set[BlockKey] = set()
        for other, its_batches in self._earlier.items():
            if other in pool.pinned:
                needed.update((other, *its_batches))
        released = [key for key in batches if key not in needed]
        num_blocks = sum(prompts.pin_prompt(pool, key.hex(), None) for key in released)
        if was_pinned and last in needed:  # It is the start of a longer pinned prompt.
            num_blocks = sum(len(prompts.keys_up_to(pool, key)) for key in batches)
        return num_blocks, released
