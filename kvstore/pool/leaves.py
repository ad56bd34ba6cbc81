"""Selects the leaves of the prefix tree that a listing shows first, without running Python code for each."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import compress
from typing import Any

import numpy as np
import numpy.typing as npt

from kvferry.control import ListPrompts
from kvferry.keys import BlockKey, get_tenant
from kvferry.kvstore.native_pool import Table
from kvferry.kvstore.pool.views import STATES
from kvferry.types import BlockId, BlockState

_SCORE_FIELDS = {"size": "place", "hits": "hits"}


class BestLeaves:
    """Keeps the ``max_leaves`` best of the leaves that pass the filters of ``wanted``. Of equal ones, the earlier wins.

    Attributes:
        num_dropped: The leaves that have passed the filters, but are not among the best.
    """

    def __init__(self, core: Table, wanted: ListPrompts, max_leaves: int) -> None:
        self.num_dropped = 0
        self._core = core
        self._wanted = wanted
        self._max_leaves = max_leaves
        self._blocks: npt.NDArray[np.int64] = np.empty(0, np.int64)
        self._ranks: npt.NDArray[np.complex128] = np.empty(0, np.complex128)

    def add(self, leaves: Sequence[BlockId]) -> None:
        passed = self._filter(leaves)
        blocks = np.append(self._blocks, np.array(passed, np.int64))
        ranks = np.append(self._ranks, self._rank(passed))
        best = np.argsort(-ranks, kind="stable")[: self._max_leaves]
        self.num_dropped += len(blocks) - len(best)
        self._blocks = blocks[best]
        self._ranks = ranks[best]

    def list_keys(self) -> list[BlockKey]:
        """Return the present keys of the best blocks, which may have been evicted or reused since they were added."""
        return [key for key in self._core.get_keys(self._blocks.tolist()) if key]

    def _filter(self, blocks: Sequence[BlockId]) -> Sequence[BlockId]:
        if self._wanted.pinned_only:
            blocks = list(filter(self._core.get_pin, blocks))
        if self._wanted.tenant is not None:
            namespaces = list(map(self._core.get_namespace, blocks))
            own = {each for each in set(namespaces) if get_tenant(each) == self._wanted.tenant}
            blocks = list(compress(blocks, map(own.__contains__, namespaces)))
        return blocks

    def _rank(self, blocks: Sequence[BlockId]) -> npt.NDArray[np.complex128]:
        """Return each block's score and recency as one number. NumPy orders by the real part, and then by the imaginary one."""
        ranks = np.zeros(len(blocks), np.complex128)
        if field := _SCORE_FIELDS.get(self._wanted.order):
            ranks.real = self._read(field, blocks)
        is_free = self._read("state", blocks) == STATES.index(BlockState.FREE)
        ranks.imag = np.where(is_free, self._read("used_at", blocks), np.inf)
        return ranks

    def _read(self, field: str, blocks: Sequence[BlockId]) -> npt.NDArray[np.float64]:
        get: Callable[[BlockId], Any] = getattr(self._core, f"get_{field}")
        return np.fromiter(map(get, blocks), np.float64, len(blocks))
