"""Tells a sidecar whether it has all puts and deletes of an author that it hears from only through others. Pure (no I/O).

Each sidecar issues a *watermark* for its own changes, and the watermark travels behind them. A sidecar passes it on only together
with the last of its log, so a sidecar with a watermark has also received the changes that it covers, or notice of a gap.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from struct import Struct
from typing import NamedTuple

from kvferry.kvstore.order.gaps import MAX_FOLLOWED_LOGS

WATERMARK = Struct("<6q")
"""The author's log ID, followed by the fields of a :class:`Watermark`."""


class Watermark(NamedTuple):
    """How far one author's changes have been passed on. All fields are stamps.

    Attributes:
        until: Every change up to this time has been passed on, except those that may have been left out.
        last_put: The author's latest put.
        last_delete: The author's latest delete.
        lost_put: The latest put that may have been left out, because a log forgot it on the way.
        lost_delete: The same for deletes.
    """

    until: int = 0
    last_put: int = 0
    last_delete: int = 0
    lost_put: int = 0
    lost_delete: int = 0

    def widen(self, gaps: Sequence[int]) -> Watermark:
        """Return the watermark after a link that may have left out the puts and the deletes up to the two stamps ``gaps``."""
        lost_put = max(self.lost_put, min(self.last_put, gaps[0]))
        lost_delete = max(self.lost_delete, min(self.last_delete, gaps[1]))
        return Watermark(self.until, self.last_put, self.last_delete, lost_put, lost_delete)


class Watermarks:
    """The latest watermark of each author, by log ID. When there are too many, the oldest are dropped.

    Attributes:
        version: Increases whenever a watermark changes.
    """

    def __init__(self) -> None:
        self.version = 0
        self._marks: dict[int, tuple[int, Watermark]] = {}  # Each with its version, in the order of those.
        self._dropped_until = 0

    def __len__(self) -> int:
        return len(self._marks)

    def merge(self, log_id: int, mark: Watermark) -> tuple[int, int]:
        """Add a watermark. Return the stamps of the put and the delete that it reports as left out, or 0 for each.

        A loss does not count if an earlier watermark covers its time, because those changes have arrived by another way.
        """
        if log_id in self._marks:
            known = self._marks[log_id][1]
        elif mark.until > self._dropped_until:
            known = Watermark(log_id - 1)  # A log's ID is the time of its first change.
        else:
            return 0, 0
        if mark.until <= known.until:
            return 0, 0
        lost_put = mark.lost_put if mark.lost_put > known.until else 0
        lost_delete = mark.lost_delete if mark.lost_delete > known.until else 0
        news = (mark.until, mark.last_put, mark.last_delete, lost_put, lost_delete)
        self.replace(log_id, Watermark(*map(max, known, news)))
        return lost_put, lost_delete

    def replace(self, log_id: int, mark: Watermark) -> None:
        self.version += 1
        self._marks.pop(log_id, None)
        self._marks[log_id] = self.version, mark
        if len(self._marks) > MAX_FOLLOWED_LOGS:
            self._drop_oldest()

    def encode_since(self, version: int) -> bytes:
        """Return the watermarks that have changed after ``version``, for a message."""
        packed = []
        for log_id, (changed_at, mark) in reversed(self._marks.items()):
            if changed_at <= version:
                break
            packed.append(WATERMARK.pack(log_id, *mark))
        return b"".join(packed)

    def _drop_oldest(self) -> None:
        untils = sorted(mark.until for _, mark in self._marks.values())
        self._dropped_until = untils[len(untils) // 4]
        self._marks = {log_id: entry for log_id, entry in self._marks.items() if entry[1].until > self._dropped_until}


def parse_watermarks(data: bytes) -> Iterator[tuple[int, Watermark]]:
    for log_id, *stamps in WATERMARK.iter_unpack(data):
        yield log_id, Watermark(*stamps)
