"""Cuts a sidecar's records into messages for one peer, and applies the messages of peers. Neither stalls the event loop."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from itertools import chain, repeat

from kvferry.common.pacing import pace, pace_slices
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.order.changes import FROM_PEER, ROW_BYTES, STAMP, ChangeLog, parse_rows
from kvferry.kvstore.order.messages import OrderUpdate
from kvferry.kvstore.order.watermarks import WATERMARK, parse_watermarks

_PAGE_ROWS = 8192
_PAGE_FLOORS = 256
_PAGE_KEPT_BYTES = 1 << 20
# Applying this many records of a message takes about a millisecond.
_SLICE_ROWS = 1024
_SLICE_FLOORS = 32
_SLICE_WATERMARKS = 128


class Share(Enum):
    """Which of its records a sidecar sends to a peer. Each share includes the one before it."""

    FLOORS = auto()
    OWN = auto()  # The puts and deletes of the sidecar's own clients.
    ALL = auto()


@dataclass(slots=True)
class Sent:
    """How much of a sidecar's records one peer has acknowledged since that peer last started.

    Attributes:
        ends: The positions up to which it has everything in the logs of puts, deletes and late changes, or 0 at first.
        own_ends: The positions up to which it has the sidecar's own puts and deletes.
    """

    ends: list[int] = field(default_factory=lambda: [0, 0, 0])
    own_ends: list[int] = field(default_factory=lambda: [1, 1])
    floors_version: int = 0
    watermarks_version: int = 0

    def merge(self, other: Sent) -> None:
        self.ends = list(map(max, self.ends, other.ends))
        self.own_ends = list(map(max, self.own_ends, other.own_ends))
        self.floors_version = max(self.floors_version, other.floors_version)
        self.watermarks_version = max(self.watermarks_version, other.watermarks_version)

    def lacks_changes(self, order: Order, share: Share) -> bool:
        """Return whether the peer lacks any of the puts, deletes and watermarks in ``share``."""
        if share is Share.FLOORS:
            return False
        if share is Share.OWN:
            return any(log.own_end > end for log, end in zip(order.logs, self.own_ends, strict=True))
        has_rows = any(log.end > max(end, 1) for log, end in zip((*order.logs, order.late), self.ends, strict=True))
        return has_rows or order.watermarks.version > self.watermarks_version


@dataclass(frozen=True, slots=True)
class Page:
    """One message, and what the peer has once it has acknowledged it."""

    update: OrderUpdate
    sent: Sent
    has_all_floors: bool
    is_last: bool


def read_page(order: Order, sent: Sent, share: Share, header: OrderUpdate) -> Page:
    """Return the next message for a peer that has ``sent`` and is to get ``share``. It adds the records to ``header``."""
    floors, floors_version = order.floors.list_since(sent.floors_version, _PAGE_FLOORS, _PAGE_KEPT_BYTES)
    update = replace(
        header,
        floors=floors,
        floor_ages=tuple(map(order.measure_age, floors)),
        horizons=tuple(log.fleet_horizon for log in order.logs),
        own_horizons=tuple(log.own_horizon for log in order.logs),
        log_id=order.log_id,
    )
    after = Sent(floors_version=floors_version)
    has_all_floors = floors_version == order.floors.version
    has_all_changes = True
    if share is Share.OWN:
        puts, puts_end = _read_own(order.puts, sent.own_ends[0])
        deletes, deletes_end = _read_own(order.deletes, sent.own_ends[1])
        update = replace(update, puts=puts, deletes=deletes)
        after.own_ends = [puts_end, deletes_end]
        has_all_changes = not after.lacks_changes(order, share)
    elif share is Share.ALL:
        update, after.ends = _read_all(order, sent.ends, update)
        after.own_ends = after.ends[:2]
        has_all_changes = after.ends == [log.end for log in (*order.logs, order.late)]
        if has_all_changes and has_all_floors:
            order.renew_watermark()
            update = replace(update, is_complete=True, watermarks=order.watermarks.encode_since(sent.watermarks_version))
            after.watermarks_version = order.watermarks.version
    return Page(update, after, has_all_floors, has_all_floors and has_all_changes)


async def apply_update(order: Order, update: OrderUpdate, gaps: list[int], lead: int, source: str) -> None:
    """Add the records in a peer's message to ``order``.

    Args:
        gaps: For puts and for deletes, the highest stamp that may have been left out since the peer last sent its watermarks.
            This function keeps the list up to date.
        lead: How far the local clock is ahead of the peer's, in nanoseconds.
        source: The peer, for the audit log.
    """
    aged_floors = zip(update.floors, chain(update.floor_ages, repeat(0)), strict=False)
    async for floor, age in pace(aged_floors, _SLICE_FLOORS):
        order.learn(floor, lead, age, source=source)
    order.note_horizons(update.log_id, update.horizons, update.own_horizons)
    # Before its upgrade, this sidecar got each change from its author, but no watermarks that would show an author to be idle.
    _widen(gaps, [gap if gap > order.upgraded_at else 0 for gap in update.gaps])
    relayed_gaps = list(gaps)  # Another message of the peer may be applied meanwhile, and reset them.
    for log, data in zip(order.logs, (update.puts, update.deletes), strict=True):
        async for rows in pace_slices(data, _SLICE_ROWS * ROW_BYTES):
            order.receive(update.log_id, log, parse_rows(rows))
    async for rows in pace_slices(update.late, _SLICE_ROWS * ROW_BYTES):
        refused = order.receive_late(parse_rows(rows))
        _widen(relayed_gaps, (refused, refused))
    own_gaps = [0, 0]  # The sender knows exactly which of its own changes it has forgotten.
    _widen(own_gaps, update.own_horizons)
    async for marks in pace_slices(update.watermarks, _SLICE_WATERMARKS * WATERMARK.size):
        for log_id, mark in parse_watermarks(marks):
            order.note_watermark(log_id, mark.widen(own_gaps if log_id == update.log_id else relayed_gaps))
    if update.is_complete:
        gaps[:] = (gap if gap > applied else 0 for gap, applied in zip(list(gaps), relayed_gaps, strict=True))
    else:
        _widen(gaps, relayed_gaps)


def _read_own(log: ChangeLog, position: int) -> tuple[bytes, int]:
    """Return the next of the sidecar's own changes from ``position`` on, and the position after them."""
    if position >= log.own_end:
        return b"", log.end
    rows, end = log.read_own(position, _PAGE_ROWS)
    return rows.tobytes(), end


def _read_all(order: Order, positions: Sequence[int], update: OrderUpdate) -> tuple[OrderUpdate, list[int]]:
    """Add the next changes from ``positions`` on to ``update``, and return it with the positions after them."""
    pages = []
    ends = []
    gaps = []
    for log, position in zip((*order.logs, order.late), positions, strict=True):
        start = max(position, log.start)
        end = min(start + _PAGE_ROWS, log.end)
        gap = max(log.horizon, log.fleet_horizon, log.missed) if position < start else 0
        rows, origins = log.read(start, end)
        if start < log.loaded_end:
            # A sidecar that was long away would flood the fleet with the old changes that it has saved for others.
            is_outdated = (origins == FROM_PEER) & (rows[:, STAMP] <= log.fleet_horizon)
            is_outdated[log.loaded_end - start :] = False
            gap = int(rows[is_outdated, STAMP].max(initial=gap))
            rows = rows[~is_outdated]
        pages.append(rows.tobytes())
        ends.append(end)
        gaps.append(gap)
    puts, deletes, late = pages
    puts_gap, deletes_gap, late_gap = gaps
    return replace(
        update, puts=puts, deletes=deletes, late=late, gaps=(max(puts_gap, late_gap), max(deletes_gap, late_gap))
    ), ends


def _widen(gaps: list[int], stamps: Sequence[int]) -> None:
    for index, stamp in enumerate(stamps[: len(gaps)]):
        gaps[index] = max(gaps[index], stamp)
