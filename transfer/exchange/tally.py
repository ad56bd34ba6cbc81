"""Adds up the reports of the transfers that make up a hand-off. Pure (no I/O)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from msgspec import Struct, field

from kvferry.handoff import HandoffReport


class Tally(Struct):
    """Statistics of the transfers that send one prompt's KV to one decode rank.

    ``busy_seconds`` is the time during which at least one of them was running. ``tail_seconds`` is the part of it after the
    prefill, and the reports so far cover it until ``counted_until``.
    """

    started_at: float
    trace: dict[str, str] | None
    detail: str = ""
    reports: list[HandoffReport] = field(default_factory=list)
    num_active: int = 0
    busy_seconds: float = 0.0
    tail_seconds: float = 0.0
    counted_until: float = 0.0

    def begin(self, now: float) -> None:
        if not self.num_active:
            self.busy_seconds -= now
            self.counted_until = now
        self.num_active += 1

    def remove_overlap(self, report: HandoffReport, computed_at: float, now: float) -> HandoffReport:
        """Return a segment's report without the time that earlier ones have counted, and with the hand-off's tail so far."""
        seconds = min(max(report.transfer_seconds, report.tail_seconds), now - self.counted_until)
        self.counted_until = now
        self.tail_seconds += min(seconds, max(0.0, now - computed_at))
        return replace(report, transfer_seconds=seconds, tail_seconds=max(report.tail_seconds, self.tail_seconds))

    def end(self, report: HandoffReport | None, now: float) -> None:
        self.num_active -= 1
        self.busy_seconds += 0.0 if self.num_active else now
        if report:
            self.reports.append(report)


def sum_reports(reports: Sequence[HandoffReport], num_tokens: int, detail: str, max_seconds: float = 1e12) -> HandoffReport:
    """Combine the reports of a hand-off's transfers into one.

    Args:
        num_tokens: The token count without padding, or 0 to keep the last report's padded count.
        detail: A note to append to that of the last report.
        max_seconds: The upper limit on the summed transfer time.
    """
    last = reports[-1]
    if len(reports) == 1 and not detail and num_tokens in (0, last.tokens):
        return last
    return HandoffReport(
        # If a prompt is sent in several transfers, the later ones append a suffix to the request ID. The shortest ID is therefore
        # the original one.
        min([report.request for report in reports], key=len),
        last.source,
        last.target,
        # Cache groups can use different paths, so the path of the largest transfer is reported.
        max(reversed(reports), key=lambda report: report.bytes).path,
        num_tokens or last.tokens,
        sum([report.bytes for report in reports]),
        sum([report.pages for report in reports]),
        min(max_seconds, sum([report.transfer_seconds for report in reports])),
        last.tail_seconds,
        "; ".join(filter(None, (last.detail, detail))),
        sum([report.queue_seconds for report in reports]),
    )
