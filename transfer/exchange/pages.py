"""Tracks where the sidecar can read each block of a prompt's KV, and when staging slots can be freed. Pure (no I/O)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kvferry.errors import ProtocolError
from kvferry.transfer.exchange.messages import MAX_BLOCKS, Pages, PageState, Resident
from kvferry.transfer.exchange.reading import WHERE, Run

_UNKNOWN = bytes([PageState.UNKNOWN])
_ON_DEMAND = bytes([PageState.ON_DEMAND])
_ADDRESSED = (PageState.READY, PageState.COMPUTING, PageState.ON_DEVICE)
_READABLE = bytes([PageState.READY, PageState.ON_DEMAND, PageState.ON_DEVICE])


class PageTable:
    """The state and location of each of the ``num_blocks`` blocks of a prompt that a prefill rank hands off.

    A run is a [first, end) range of indices into those blocks, or of tokens if the parameter is called ``token_runs``.
    """

    def __init__(self, num_blocks: int, block_tokens: int) -> None:
        self.block_tokens = block_tokens
        self._states = bytearray(num_blocks)
        self._blocks = [0] * num_blocks
        # The ranges [first, end) of the prompt's blocks that are staged in host memory, as a mapping from first to end.
        self._leases: dict[int, int] = {}
        self._served: list[Run] = []  # Each entry is a range of tokens that one decode rank has received or does not need.
        self.resident: PageTable | None = None
        """The prompt's block IDs in the rank's GPU cache, from which GPU-to-GPU transfers read."""
        self.is_scattered = False
        """Whether the prefill rank's layers use different block IDs for the same tokens, which rules out GPU-to-GPU transfers."""
        self.end_token = 0
        """The number of prompt tokens whose KV the prefill has computed so far.

        A decode rank that shards KV differently requests it by token range, and can be served up to here while the prefill still
        runs.
        """
        self._other_groups: tuple[tuple[int, ...], ...] = ()

    @property
    def is_promised(self) -> bool:
        return PageState.UNKNOWN not in self._states

    @property
    def is_computed(self) -> bool:
        return PageState.UNKNOWN not in self._states and PageState.COMPUTING not in self._states

    def update(self, pages: Pages) -> None:
        """Record a prefill rank's report of whether and where a range of a prompt's KV blocks can be read.

        Raises ProtocolError if the range exceeds the prompt, or the report has the wrong number of block IDs.
        """
        first = pages.first
        end = pages.first + pages.count
        if end > len(self._states) or len(pages.blocks) != pages.count * (pages.state in _ADDRESSED):
            raise ProtocolError("the rank reported pages outside its offer", where=WHERE)
        self.end_token = max(self.end_token, min(pages.end_token, MAX_BLOCKS))
        if pages.state is PageState.ON_DEMAND:
            self._states[first:end] = self._states[first:end].replace(_UNKNOWN, _ON_DEMAND)
            return
        self._states[first:end] = bytes([pages.state]) * pages.count
        if pages.blocks:
            self._blocks[first:end] = pages.blocks
        if pages.is_leased:
            self._leases[first] = end

    def add_resident(self, event: Resident) -> None:
        self.resident = self.resident or PageTable(len(self._states), self.block_tokens)
        self.resident.update(Pages(event.key, event.first, len(event.blocks), PageState.ON_DEVICE, event.blocks))
        self.is_scattered |= not event.blocks
        self._other_groups = event.other_groups or self._other_groups

    def list_resident(self, group: int) -> tuple[Sequence[int], int] | None:
        """Return the GPU block IDs of a KV cache group's leading computed blocks, and the group's total block count.

        Return None if they are not known yet. Groups other than 0 are available only once group 0 is fully computed, because any
        chunk of the prefill may write them.
        """
        if (resident := self.resident) is None or (group and not resident.is_promised):
            return None
        if group:
            table = self._other_groups[group - 1] if group <= len(self._other_groups) else ()
            return table, len(table)
        end = resident._states.find(PageState.UNKNOWN)
        return resident._blocks[: None if end < 0 else end], len(self._states)

    def cover(self, token_runs: Iterable[Run]) -> list[Run]:
        """Convert the token ranges ``token_runs`` to ranges of indices into the prompt's blocks.

        A token range can extend past the prompt if the decode rank has larger blocks. The prompt's last block is then repeated as
        padding.
        """
        runs = []
        total = len(self._states)
        for low, high in token_runs:
            first = low // self.block_tokens
            end = -(-high // self.block_tokens)
            runs += [(first, min(end, total))] * (first < total) + [(total - 1, total)] * (end - max(first, total))
        return runs

    def get_states(self, runs: Iterable[Run]) -> bytes:
        return b"".join([self._states[first:end] for first, end in runs])

    def get_blocks(self, runs: Iterable[Run]) -> list[int]:
        blocks: list[int] = []
        for first, end in runs:
            blocks += self._blocks[first:end]
        return blocks

    def is_ready(self, first: int, end: int) -> bool:
        return self._states.count(PageState.READY, first, end) == end - first

    def count_promised(self, low: int, high: int) -> int:
        """Return how many consecutive prompt tokens, from index ``low`` up to ``high``, need no further prefill step.

        Their KV is either ready to send or about to be.
        """
        unknown = self._states.find(
            PageState.UNKNOWN, min(low // self.block_tokens, len(self._states) - 1), -(-high // self.block_tokens)
        )
        return high - low if unknown < 0 else max(0, unknown * self.block_tokens - low)

    def count_readable(self, low: int, high: int) -> int:
        """Return how many leading tokens of [low, high) are fully computed and available, in host memory or on the GPU."""
        first = min(low // self.block_tokens, len(self._states) - 1)
        states = self._states[first : -(-high // self.block_tokens)]
        if not (num_left := len(states.lstrip(_READABLE))):
            return high - low
        return max(0, (first + len(states) - num_left) * self.block_tokens - low)

    def list_unpromised(self, token_runs: Iterable[Run]) -> tuple[Run, ...]:
        """Convert token ranges to ranges of whole blocks, and return those with a block that is not announced yet.

        The prefill rank announces a block by telling the sidecar its state, such as being computed or ready to send.
        """
        runs = [(-(-low // self.block_tokens), high // self.block_tokens) for low, high in token_runs]
        return tuple([run for run in runs if self._states.find(PageState.UNKNOWN, *run) >= 0])

    def mark_served(self, token_runs: Iterable[Run]) -> None:
        self._served += token_runs

    def take_drained(self, num_readers: int, in_use: Sequence[Run]) -> list[int]:
        """Release the host staging copies of block ranges that all ``num_readers`` decode ranks have received.

        Ranges that overlap ``in_use`` are kept, because transfers still need them. Returns the index of each released range's
        first block.
        """
        drained = []
        size = self.block_tokens
        for first, end in self._leases.items():
            is_served = _sum_overlaps(self._served, first * size, end * size) >= num_readers * (end - first) * size
            # Keep the range with the prompt's last block in host memory. If the decode rank has larger blocks, that block may be
            # sent again to pad the decode rank's last block.
            if is_served and end < len(self._states) and not _sum_overlaps(in_use, first, end):
                drained.append(first)
        for first in drained:
            end = self._leases.pop(first)
            self._states[first:end] = _ON_DEMAND * (end - first)
        return drained


def _sum_overlaps(runs: Iterable[Run], low: int, high: int) -> int:
    return sum([min(end, high) - max(first, low) for first, end in runs if first < high and low < end])
