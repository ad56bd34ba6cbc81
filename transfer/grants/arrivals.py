"""Track the pages and checksums that each sending rank (writer) has delivered to one set of destination blocks (grant).

Pure (no I/O).

A writer supplies the layers and heads that its rank shares with the receiving rank. Writers need not be known in advance: the
grant is full when their disjoint shards add up to the receiver's.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import count, takewhile

from msgspec import Struct

from kvferry.errors import ChecksumMismatchError, ProtocolError, Where
from kvferry.handoff import Grant, PagesReady
from kvferry.layout import Layout, Shard
from kvferry.transfer.integrity.checksums import MAX_CHECKSUMS, PlacedChecksums, checked_blocks, differing, is_needless_sample
from kvferry.transfer.integrity.coverage import Coverage
from kvferry.transfer.invariants import hold_true
from kvferry.transfer.plan import Overlap, find_overlap, require_span, span_bytes
from kvferry.types import Path

_NOWHERE = Where()


class _Writer(Struct):
    """The pages and checksums that one sending rank has delivered.

    ``checked`` has the indices of the destination blocks that need a checksum. ``early`` buffers the checksums that arrived out
    of order, keyed by their position in ``checked``.
    """

    source: Layout | None
    shard: Shard
    pages: Coverage
    checked: range
    checksums: tuple[int, ...] = ()
    where: Where = _NOWHERE
    is_verified: bool = False
    early: dict[int, int] | None = None


class Arrivals:
    """Tracks which KV pages and checksums of one incoming transfer have arrived.

    In all methods, ``source`` is the sending rank's KV layout, or None if that rank has the same layers and heads as the
    receiver.

    Args:
        grant: The senders' permission to write the transfer's destination blocks.
        own: The layers and heads that the receiver holds. They are computed from its ``layout`` if omitted.

    Attributes:
        num_missing: The number of rows and required checksums still to arrive. A row is one head of one token in one layer.
    """

    def __init__(self, layout: Layout, grant: Grant, own: Overlap | None = None) -> None:
        own = own or find_overlap(layout)
        self._layout = layout
        self._grant = grant
        self._shard = own.shard
        self._head_bytes = own.cell_bytes // layout.heads
        self._writers: dict[Shard, _Writer] = {}
        # The progress record of the most recent sending rank. Most transfers have only one sender, so this saves a dictionary
        # lookup that would have to hash its KV layout.
        self._latest: _Writer | None = None
        self.num_missing = layout.layers * layout.heads * (grant.tokens - grant.cached_tokens)

    @property
    def is_complete(self) -> bool:
        """Whether all pages and required checksums have arrived."""
        return not self.num_missing

    def count_leading_layers(self) -> int:
        """Return the number of leading layers for which every head has arrived."""
        num_heads = dict.fromkeys(self._shard.layers, 0)
        for shard, writer in self._writers.items():
            for layer in shard.layers[: writer.pages.whole_layers(self._grant.cached_tokens, self._grant.tokens)]:
                num_heads[layer] += len(shard.heads)
        return next((index for index, count in enumerate(num_heads.values()) if count < self._layout.heads), len(num_heads))

    def find_complete_end(self) -> int:
        """Return the token up to which every head of every layer has arrived."""
        first = self._grant.cached_tokens
        # Fast path: a sender that supplies all of the receiver's layers and heads is the only one, so its progress is the result.
        if self._latest is not None and self._latest.shard is self._shard:
            return self._latest.pages.find_end(first)
        if sum([len(layers) * len(heads) for layers, heads in self._writers]) < self._layout.layers * self._layout.heads:
            return first
        return min([writer.pages.find_end(first) for writer in self._writers.values()])

    def count_checkable_layers(self, source: Layout | None) -> int:
        """Return how many leading layers have fully arrived from the sending rank whose layout is ``source``.

        The receiver can already checksum those layers. The result is 0 if none of that sender's blocks needs a checksum.
        """
        writer = self._find_writer(source)
        return writer.pages.whole_layers(self._grant.cached_tokens, self._grant.tokens) if writer and writer.checked else 0

    def find_checkable_end(self, source: Layout | None) -> int:
        """Return the token index up to which all layers have arrived from the sending rank whose layout is ``source``.

        The receiver can already checksum those tokens. The result is 0 if there are none, or if no block needs a checksum.
        """
        writer = self._find_writer(source)
        end = writer.pages.find_end(self._grant.cached_tokens) if writer and writer.checked else 0
        return end if end > self._grant.cached_tokens else 0

    def add_pages(self, span: PagesReady, nbytes: int, source: Layout | None) -> None:
        """Record a write, whose layer indices are model-wide. Raises ProtocolError if it is invalid or a duplicate."""
        writer = self._get_writer(source)
        layout = self._layout
        (layers, heads) = writer.shard
        local_span = replace(span, first_layer=span.first_layer - layers.start) if layers.start else span
        require_span(local_span, len(layers), self._grant.cached_tokens, self._grant.tokens)
        num_rows = span.layers * span.tokens * len(heads)
        expected = span_bytes(layout, span, source) if layout.windows or layout.layer_dims else num_rows * self._head_bytes
        if nbytes != expected:
            raise ProtocolError(f"write has the wrong size: {nbytes} bytes", why=f"expected {expected}")
        writer.pages.claim(local_span)
        self.num_missing -= num_rows

    def add_checksums(self, checksums: Sequence[int] | None, where: Where, source: Layout | None) -> bool:
        """Record a sender's checksums. Return False if they are duplicates, or were only buffered because they are out of order.

        ``checksums`` is None if the sender's connection, ``where``, brings none. Over TCP that holds only for a sample.

        Raises ProtocolError if there are more checksums than expected.
        """
        if checksums is None and where.path is Path.TCP and not is_needless_sample(self._grant, where.path):
            return False
        writer = self._get_writer(source)
        num_missing = len(writer.checked) - len(writer.checksums)
        if num_missing and isinstance(checksums, PlacedChecksums):
            if not (checksums := _take_next(writer, checksums, where)):
                return False
        elif not num_missing or _is_retransmission(checksums or (), writer.checksums):
            return False
        if checksums is None:
            # An earlier part may have brought checksums over another path, but they can only be compared as a whole.
            writer.checked = range(0)
            writer.checksums = ()
            self.num_missing -= num_missing
        elif 0 < len(checksums) <= num_missing:
            writer.checksums += tuple(checksums)
            writer.where = where
            self.num_missing -= len(checksums)
        else:
            raise ProtocolError(f"received {len(checksums)} checksums", where=where, why=f"expected 1 to {num_missing} more")
        return True

    def list_unverified(self) -> list[Layout | None]:
        """Return the sending ranks whose checksums have yet to be verified. Each rank is identified by its KV layout."""
        return [writer.source for writer in self._writers.values() if writer.checked and not writer.is_verified]

    def verify(self, checksums: Sequence[int], source: Layout | None) -> None:
        """Compare the checksums of the received pages with a writer's. Raises ChecksumMismatchError if any differs."""
        writer = self._get_writer(source)
        if tuple(checksums) != writer.checksums:
            mismatches = differing(checksums, writer.checksums)
            first = self._grant.blocks[writer.checked[mismatches[0]]]
            raise ChecksumMismatchError(
                f"checksum mismatch in the KV pages of request {self._grant.request}",
                where=writer.where,
                why=f"{len(mismatches)} of {len(writer.checked)} checked blocks differ from the source, "
                f"starting at block {first}",
                hint="Check both hosts for memory and network errors.",
            )
        writer.is_verified = True

    def check_invariants(self) -> None:
        """Raise AssertionError if the internal state is inconsistent."""
        num_tokens = self._grant.tokens - self._grant.cached_tokens
        num_missing = self._layout.layers * self._layout.heads * num_tokens
        for shard, writer in self._writers.items():
            writer.pages.check_invariants()
            hold_true(writer.pages.cells <= len(shard.layers) * num_tokens, "no excess pages were accepted")
            hold_true(len(writer.checksums) <= len(writer.checked), "no excess checksums were accepted")
            num_missing += len(writer.checked) - len(writer.checksums) - writer.pages.cells * len(shard.heads)
        hold_true(num_missing == self.num_missing, "the missing count matches the writers")

    def _find_writer(self, source: Layout | None) -> _Writer | None:
        if (writer := self._latest) is None or writer.source is source:
            return writer
        return self._writers.get(self._shard if source is None else find_overlap(self._layout, source).shard)

    def _get_writer(self, source: Layout | None) -> _Writer:
        """Return the progress record of the sending rank whose layout is ``source``, and create it on first use."""
        if (writer := self._latest) is not None and writer.source is source:
            return writer
        shard = self._shard if source is None else find_overlap(self._layout, source).shard
        if (writer := self._writers.get(shard)) is None:
            if not shard or (self._writers and any(shard & other for other in self._writers)):
                raise ProtocolError(f"unexpected writer of {shard}", why="the writers of a grant must hold disjoint parts of it")
            checked = checked_blocks(self._layout, self._grant)
            writer = self._writers[shard] = _Writer(source, shard, Coverage(len(shard.layers)), checked)
            self.num_missing += len(checked)
        self._latest = writer
        return writer


def _take_next(writer: _Writer, placed: PlacedChecksums, where: Where) -> Sequence[int]:
    """Accept one message of block checksums, ``placed``, and return the checksums that are now available in block order.

    Messages can arrive out of order, so checksums are buffered until those of all earlier blocks have arrived. Raises
    ProtocolError if the message covers blocks that this transfer does not verify.
    """
    checked = writer.checked
    num_received = len(writer.checksums)
    if placed.first_block not in checked or (first := checked.index(placed.first_block)) + len(placed) > len(checked):
        why = "they do not match the blocks that the grant checks"
        raise ProtocolError(f"received {len(placed)} checksums from block {placed.first_block} on", where=where, why=why)
    if first == num_received and not writer.early:
        return placed
    early = writer.early = writer.early or {}
    early.update((index, value) for index, value in enumerate(placed, first) if index >= num_received)
    return [early.pop(index) for index in takewhile(early.__contains__, count(num_received))]


def _is_retransmission(checksums: Sequence[int], received: tuple[int, ...]) -> bool:
    """Return whether the message ``checksums`` is a resent copy of one whose values are already in ``received``.

    These messages carry no position, so they are compared by content. Different blocks of a prompt have different checksums,
    because KV values depend on token position. Only full messages of MAX_CHECKSUMS values are compared: a shorter one is the
    sender's last, and the caller ignores whatever follows it.
    """
    starts = range(0, len(received), MAX_CHECKSUMS)
    return len(checksums) == MAX_CHECKSUMS and any(received[i : i + MAX_CHECKSUMS] == tuple(checksums) for i in starts)
