"""Determines the unit of a Mooncake trace's timestamps. The format has milliseconds, but request logs often have another."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

TICKS_PER_SECOND = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
_NAMES = {"s": "seconds", "ms": "milliseconds", "us": "microseconds", "ns": "nanoseconds"}
# The years 2001 to 2128. Read as milliseconds since the start of a trace, the first request would arrive after 11 days.
_MIN_UNIX_SECONDS = 1e9
_MAX_UNIX_SECONDS = 5e9
_MIN_SAMPLE = 20  # Fewer requests may be one burst, and so do not show a rate.
# Requests per second. Another unit changes a rate by a factor of 1,000 or more, which moves most traces out of this range.
_MIN_USUAL_RATE = 0.02
_MAX_USUAL_RATE = 100.0
_MAX_CREDIBLE_RATE = 1000.0


@dataclass(frozen=True, slots=True)
class Timing:
    """The ``unit`` of a trace's timestamps, a phrase that describes them, and a warning if the unit may be wrong."""

    unit: str
    description: str
    warning: str = ""


def state_timing(unit: str) -> Timing:
    """Describe timestamps whose unit the user has given."""
    return Timing(unit, f"{_NAMES[unit]}, as given")


def detect_timing(timestamps: Sequence[float]) -> Timing:
    """Infer the unit of sorted timestamps. Raises ValueError if they are Unix times in different units."""
    unix_unit = _find_unix_unit(timestamps[0]) if timestamps else None
    if unix_unit and _find_unix_unit(timestamps[-1]) != unix_unit:
        raise ValueError(f"{timestamps[0]:.0f} is a Unix time in {_NAMES[unix_unit]}, but {timestamps[-1]:.0f} is not")
    unit = unix_unit or "ms"
    description = f"Unix {_NAMES[unit]}, judging by their size" if unix_unit else "milliseconds, as in Mooncake's format"
    if len(timestamps) < _MIN_SAMPLE or timestamps[0] == timestamps[-1]:
        return Timing(unit, description)
    rate = (len(timestamps) - 1) / (timestamps[-1] - timestamps[0]) * TICKS_PER_SECOND[unit]
    if rate < _MIN_USUAL_RATE:
        return Timing(unit, description, f"are read as {_NAMES[unit]}, which gives only {rate:.2g} requests per second")
    if unix_unit or rate <= _MAX_USUAL_RATE:
        return Timing(unit, description)
    has_fractions = any(abs(each - round(each)) > 1e-6 for each in timestamps)
    if has_fractions and rate > _MAX_CREDIBLE_RATE:
        warning = f"are read as seconds, because they have fractions and milliseconds would give {rate:,.0f} requests per second"
        return Timing("s", "seconds, judging by their fractions and their rate", warning)
    return Timing(unit, description, f"are read as milliseconds, which gives as many as {rate:,.0f} requests per second")


def _find_unix_unit(timestamp: float) -> str | None:
    for unit, ticks in TICKS_PER_SECOND.items():
        if _MIN_UNIX_SECONDS <= timestamp / ticks < _MAX_UNIX_SECONDS:
            return unit
    return None
