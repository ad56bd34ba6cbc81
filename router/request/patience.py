"""Tells a request that waits its turn on a busy instance from one that the instance has lost. Pure."""

from __future__ import annotations

import math

from kvferry.router.scheduling.flight import Flight, Progress


def find_progress(flight: Flight | None) -> float:
    """Return when a request without output last had a reason to keep waiting for its instances."""
    if flight is None or Progress.FINISHED in flight.times:
        return -math.inf
    dispatched_at = flight.times[Progress.DISPATCHED]
    prefill = flight.prefill.batch
    decode = flight.decode.batch
    if flight.holds_prefill:
        return prefill.find_progress(dispatched_at, partner=decode)
    prefilled_at = flight.times.get(Progress.PREFILL_DONE, -math.inf)
    has_output = Progress.FIRST_TOKEN in flight.times
    return max(prefilled_at, decode.find_progress(dispatched_at, partner=decode, has_output=has_output))


def note_output(flight: Flight | None, output_at: float) -> None:
    """Count a stream's latest token as work of its decode instance, which may have no metrics."""
    if flight is not None and Progress.FIRST_TOKEN in flight.times:
        flight.decode.batch.note_served(flight.times[Progress.DISPATCHED], output_at)
