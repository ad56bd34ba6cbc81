"""Builds the copies between a rank's KV cache and its staging slots for packed hand-offs, and batches the receives.

A hand-off is *packed* if the prefill and decode ranks divide KV into blocks differently, as with context parallelism. The prefill
rank then gathers the requested slices of KV into staging slots, and the decode rank scatters them into its cache.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate, chain
from math import gcd, isqrt
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from kvferry.control import Piece
from kvferry.errors import LayoutMismatchError, Stage, Where
from kvferry.layout import Layout
from kvferry.transfer.exchange.messages import MAX_BLOCKS, Send
from kvferry.workers.device.pages import Indices
from kvferry.workers.handoff.credits import Credit
from kvferry.workers.handoff.packing import Cells, Move, Packed, Placement, SizedPiece
from kvferry.workers.vllm.cache.memory import CacheMemory
from kvferry.workers.vllm.cache.pieces import BlockTable, Model, find_rows, list_readers, plan_pieces
from kvferry.workers.vllm.messages.params import Source
from kvferry.workers.vllm.metadata import Load
from kvferry.workers.vllm.topology import Sharding

_MIXED_PARALLELISM = "one instance has pipeline parallelism and the other has context parallelism"
_HINT = 'Use the same --block-size on both instances, and set "reshard": true in their kv_connector_extra_config.'
_MAX_UNITS = 1 << 22
_MAX_ROUNDS = 256


class Call(NamedTuple):
    """One of the requests by which a decode rank fetches a prompt's KV from a prefill rank.

    Attributes:
        rank: The prefill rank.
        number: The index of this request among those sent to that rank for the prompt.
        num_segments: The total number of those requests.
    """

    rank: int
    reader: int
    num_readers: int
    number: int = 0
    num_segments: int = 0


class Batch(NamedTuple):
    """A part of a hand-off that is small enough to be received into one allocation of host staging memory.

    ``pieces`` are its slices of KV, and ``calls`` request them from the prefill ranks.
    """

    pieces: tuple[Piece, ...]
    calls: tuple[Call, ...]


class Packer:
    """Maps slices of one rank's KV cache to staging slots, for hand-offs between ranks that shard their KV differently.

    ``memory`` is the KV cache, and ``layout`` is that of the staging pool.
    """

    def __init__(self, model: Model, rank: int, memory: CacheMemory, layout: Layout) -> None:
        self._model = model
        self._rank = rank
        self._memory = memory
        self._layout = layout
        self._cells = Cells(layout)

    def assume_sharding(self, source: Source) -> Sharding:
        """Return the sharding of a prefill engine that reports none, which is plain tensor parallelism.

        Raises LayoutMismatchError if that engine has several pipeline stages.
        """
        with _as_mismatch():
            if source.pp_size > 1:
                raise ValueError(_MIXED_PARALLELISM)
        return Sharding(source.tp_size, stages=(0,) * len(self._model.layers))

    def plan(self, source: Sharding, tables: Sequence[BlockTable], max_slots: int) -> tuple[list[Batch], list[Call]]:
        """Plan how this decode rank loads KV into its block ``tables`` from a prefill engine that is sharded as ``source``.

        Returns two lists. The first has the batches of KV to fetch, each of which fits in ``max_slots`` host staging slots. The
        second has a request for each prefill rank whose KV is not needed, which tells that rank to free it.

        Raises:
            LayoutMismatchError: The KV cannot be resharded from ``source``.
        """
        with _as_mismatch():
            self._require_all_layers()
            planned = [
                (sources, tuple(each.piece for each in batch))
                for sources, pieces in plan_pieces(self._model, self._rank, source, tables).items()
                for batch in self._cells.split(map(self._measure, pieces), max_slots)
            ]
            readers = list_readers(self._model, source)
        calls = {
            rank: Call(rank, ranks.index(self._rank), len(ranks)) for rank, ranks in enumerate(readers) if self._rank in ranks
        }
        totals = Counter(rank for sources, _ in planned for rank in sources)
        numbers = Counter[int]()
        batches = []
        for sources, pieces in planned:
            batches.append(Batch(pieces, tuple(calls[n]._replace(number=numbers[n], num_segments=totals[n]) for n in sources)))
            numbers.update(sources)
        return batches, [call for rank, call in calls.items() if rank not in totals]

    def pack(self, pieces: Sequence[Piece], tables: Sequence[BlockTable]) -> Packed:
        """Locate the requested slices of KV in this rank's cache, and assign them staging slots.

        Raises LayoutMismatchError if the rank lacks one.
        """
        with _as_mismatch():
            self._require_all_layers()
            sized = [self._measure(piece) for piece in pieces]
            rows = [find_rows(self._model, self._rank, piece, tables) for piece in pieces]
            return Packed([*map(self._build_move, pieces, rows, self._cells.place(sized))])

    def _measure(self, piece: Piece) -> SizedPiece:
        return SizedPiece(piece, self._locate(piece)[1])

    def _build_move(self, piece: Piece, units: Indices, placement: Placement) -> Move:
        layer = self._model.layers[piece.layer]
        offset, unit_bytes = self._locate(piece)
        offset += layer.offset
        if layer.units_per_head <= 1:
            return Move(self._memory.view(offset, layer.stride, unit_bytes, layer.num_rows), units, placement)
        # A head's units are not evenly spaced, so the view has a row wherever one can start.
        step = gcd(layer.stride, unit_bytes)
        kernel_blocks, within = np.divmod(units, layer.units_per_head)
        starts = kernel_blocks * layer.stride + within * unit_bytes
        last_start = (layer.num_rows - 1) * layer.stride + (layer.units_per_head - 1) * unit_bytes
        pages = self._memory.view(offset, step, unit_bytes, last_start // step + 1)
        return Move(pages, starts // step, placement)

    def _locate(self, piece: Piece) -> tuple[int, int]:
        """Return the byte offset and size of the first unit of a requested slice of KV within one attention-kernel block."""
        layers = self._model.layers
        if piece.layer >= len(layers) or piece.part >= len(layers[piece.layer].parts):
            raise ValueError(f"this engine has no part {piece.part} of layer {piece.layer}")
        layer = layers[piece.layer]
        if not 0 < piece.num_units <= _MAX_UNITS:
            raise ValueError(f"a piece has {piece.num_units} blocks")
        part = layer.parts[piece.part]
        held = self._model.find_held_shards(part, self._rank)
        shards = range(piece.first_shard, piece.first_shard + piece.num_shards) or held
        if shards.start < held.start or shards.stop > held.stop:
            raise ValueError(f"this rank lacks shard {shards.start} of layer {piece.layer}")
        if layer.units_per_head and len(shards) > 1:
            raise ValueError(f"a piece has several heads of layer {piece.layer}")
        shard_stride = part.shard_bytes * (layer.units_per_head or 1)
        return part.offset + (shards.start - held.start) * shard_stride, len(shards) * part.shard_bytes

    def _require_all_layers(self) -> None:
        if self._layout.layers < self._layout.total_layers:
            raise ValueError(_MIXED_PARALLELISM)


@contextmanager
def _as_mismatch() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        where = Where(stage=Stage.HANDOFF)
        raise LayoutMismatchError("the KV cache cannot be resharded", where=where, why=str(error), hint=_HINT) from None


class PackedCredits:
    """Plans how a decode rank fetches KV that needs resharding, in batches (credits) that fit its staging buffer.

    Each batch of ``load`` fills at most ``max_slots`` blocks of that buffer. ``request`` is the template for the requests to the
    prefill ranks. Raises LayoutMismatchError if the KV cannot be resharded.

    If the prefill is still running, the load proceeds in rounds. Each early round requests the full-attention blocks that were
    computed since the round before, and the final round requests the rest.

    A prefill rank must know when it has served the last request. So each request counts as ``1 / request.num_segments`` of the
    hand-off, which ends when these fractions add up to 1. The number of rounds is not known in advance, so the early rounds take
    1/2, 1/6, and in general ``1 / (n (n + 1))``. That leaves exactly ``1 / n`` if round ``n`` is the final one.

    Attributes:
        sources: The address of each prefill rank that sends any KV, with a template for the requests to it.
    """

    def __init__(self, packer: Packer, load: Load, request: Send, max_slots: int) -> None:
        self._packer = packer
        self._load = load
        self._request = request
        self._max_slots = max_slots
        self._sharding = load.source.sharding or packer.assume_sharding(load.source)
        starts = accumulate(load.num_missing, initial=len(load.blocks) - sum(load.num_missing))
        spans = zip(starts, load.num_missing, load.ends, strict=False)
        self._left = [BlockTable(load.blocks[start : start + count], end) for start, count, end in spans]
        # While the prefill runs, the decode rank fetches the newly computed KV in rounds. This counts those rounds for each
        # prefill rank.
        self._num_rounds = Counter[int]()
        # Counts, for each prefill rank, the requests for KV that this decode rank made while the prefill was still running. Later
        # requests are numbered from this count.
        self._num_requests = Counter[int]()
        self._early: deque[Credit] = deque()
        whole = self._plan_round(self._left)
        # The planned requests for the KV that remains to be fetched when the prefill ends. If some of that KV is fetched while
        # the prefill still runs, this is reset to None and planned again later.
        self._last: deque[Credit] | None = deque(whole)
        # Limit the number of rounds in which KV is fetched while the prefill still runs. Each fetch request counts as 1 /
        # num_segments of the whole transfer, and that denominator grows with the square of the round number. The protocol does
        # not allow it to exceed MAX_BLOCKS.
        self._max_rounds = min(_MAX_ROUNDS, isqrt(MAX_BLOCKS // (2 * len(whole) + 1)) - 1)
        requests = chain.from_iterable(credit.sources for credit in whole)
        ranks = sorted({each.rank for _, each in requests if not each.is_redundant})
        self.sources = tuple((load.source.addresses[rank], replace(request, rank=rank)) for rank in ranks)

    @property
    def is_spent(self) -> bool:
        return self._last is not None and not self._last

    def take(self, promised: Sequence[int] | None, num_receivable: int = 0) -> Credit | None:
        if promised and not self._early and max(self._num_rounds.values(), default=0) < self._max_rounds:
            self._start_early_round(promised[0])
        if self._early:
            return self._early.popleft()
        if promised is not None:
            return None
        if self._last is None:
            self._last = deque(self._plan_round(self._left))
        return self._last.popleft() if self._last else None

    def _start_early_round(self, end_token: int) -> None:
        """Plan fetches of the full-attention KV that a running prefill has computed so far, which ends at ``end_token``.

        Each KV cache group's last block is left out, because it becomes readable only after the prefill's last step.
        """
        taken = []
        for group, ((blocks, end), size) in enumerate(zip(self._left, self._load.block_tokens, strict=False)):
            first = end - len(blocks)
            count = max(0, min(end_token // size, end - 1) - first) if size else 0
            taken.append(BlockTable(blocks[:count], first + count))
            self._left[group] = BlockTable(blocks[count:], end)
        if any(table.blocks for table in taken):
            self._early += self._plan_round(taken, end_token)
            self._last = None
            requests = chain.from_iterable(credit.sources for credit in self._early)
            ranks = [each.rank for _, each in requests]
            self._num_requests.update(ranks)
            self._num_rounds.update(set(ranks))

    def _plan_round(self, tables: Sequence[BlockTable], end_token: int = 0) -> list[Credit]:
        """Plan the requests that fetch the KV for ``tables`` from the prefill ranks, in batches that fit staging memory.

        ``end_token`` is the number of tokens that a running prefill has computed so far, or 0 to fetch all the remaining KV. With
        0, any prefill rank whose KV is not needed is also told to free it.
        """
        batches, unneeded = self._packer.plan(self._sharding, tables, self._max_slots)
        planned: list[Credit] = []
        for batch in batches:
            packed = self._packer.pack(batch.pieces, tables)
            sources = [self._build_request(call, batch.pieces, end_token) for call in batch.calls]
            if not (planned or end_token):
                sources += [self._build_request(call, (), 0) for call in unneeded]
            planned.append(Credit(packed.build_copies, packed.num_slots, tuple(sources)))
        return planned

    def _build_request(self, call: Call, pieces: tuple[Piece, ...], end_token: int) -> tuple[str, Send]:
        round_number = self._num_rounds[call.rank] + 1
        divisor = round_number * (round_number + 1) if end_token else round_number
        if divisor > 1:
            num_calls = max(1, call.num_segments)
            first_number = self._num_requests[call.rank]
            # A hand-off's requests for KV are numbered, and this rank's sidecar expects the last to have the number
            # ``num_segments - 1``. Fetching KV while the prefill runs can raise that field above the real number of requests (see
            # the class docstring). So skip ahead in the numbering once the prefill has ended.
            if not end_token:
                first_number = max(first_number, num_calls * (divisor - 1))
            call = call._replace(number=first_number + call.number, num_segments=num_calls * divisor)
        request = replace(self._request, **call._asdict(), is_redundant=not pieces, pieces=pieces, end_token=end_token)
        return self._load.source.addresses[call.rank], request
