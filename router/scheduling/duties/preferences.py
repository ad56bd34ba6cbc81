"""Narrows the candidates of a request to the instances that have the right duty. Pure.

A duty is a preference. An instance whose duty is to decode may still prefill a request of its own, and any instance takes what
no other can. A request that cannot be split may use every instance.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.candidates import Candidates
from kvferry.router.scheduling.duties.needs import count_slots, measure_occupancy
from kvferry.router.scheduling.estimates.engines import Profile
from kvferry.router.scheduling.forecast import Forecast
from kvferry.types import Role

_MAX_FILL = 0.97
_ROUNDING = 1e-6


def prefer_duties(classes: Sequence[Candidates], forecast: Forecast, min_decode_fraction: float = 0.0) -> list[Candidates]:
    """Return the candidates to try first, for each compatibility class that has some.

    At least ``min_decode_fraction`` of them decode. An adapter's few instances may all have the duty to prefill.
    """
    if forecast.demand.aggregated:
        return []
    on_duty = [(each, _list_decodes(each.decodes, min_decode_fraction)) for each in classes]
    if not any(decodes for _, decodes in on_duty):
        on_duty = [(each, [min(each.decodes, key=_get_name)]) for each in classes]
    narrowed = []
    for candidates, decodes in on_duty:
        narrowed += _narrow(candidates, decodes, forecast)
    # With several KV formats, a decode instance is in several classes. If one of them has prefill instances, that one counts.
    paired = {each.decodes[0] for each in narrowed if each.prefills}
    return [each for each in narrowed if each.prefills or each.decodes[0] not in paired]


def has_room(record: Record, profile: Profile, num_tokens: float, max_fill: float = _MAX_FILL) -> bool:
    """Return whether an instance can take one more stream, of ``num_tokens``."""
    occupancy = measure_occupancy(record, profile)
    fits = occupancy.num_tokens + num_tokens <= max_fill * record.backlog.capacity_tokens
    return fits and occupancy.num_streams + 1 <= count_slots(record)


def _list_decodes(records: Sequence[Record], min_fraction: float) -> list[Record]:
    """Return the instances that decode, and as many of those that are next in line as ``min_fraction`` takes."""
    decodes = [each for each in records if each.is_decoding]
    num_missing = math.ceil(min_fraction * len(records) - _ROUNDING) - len(decodes)
    if num_missing > 0:
        decodes += sorted((each for each in records if not each.is_decoding), key=_get_name)[:num_missing]
    return decodes


def _narrow(candidates: Candidates, decodes: list[Record], forecast: Forecast) -> list[Candidates]:
    """Return a class for the ``decodes`` that can receive KV and one for the others, unless it would be empty."""
    prefills: Sequence[Record] = [each for each in candidates.prefills if each.duty is not Role.DECODE]
    if not (prefills or candidates.allows_local):
        prefills = candidates.prefills
    elif candidates.allows_local and _is_served_in_one_place(decodes, forecast):
        prefills = ()
    decodes = [each for each in decodes if has_room(each, forecast.profile, forecast.num_tokens)] or decodes
    narrowed = []
    if receivers := [each for each in decodes if not each.is_isolated]:
        narrowed.append(replace(candidates, prefills=prefills, decodes=receivers))
    if isolated := [each for each in decodes if each.is_isolated]:
        narrowed.append(replace(candidates, prefills=(), decodes=isolated))
    return narrowed


def _is_served_in_one_place(decodes: Sequence[Record], forecast: Forecast) -> bool:
    """Return whether the prompt is so short that a hand-off gains nothing. Fixed decode instances are still spared it."""
    is_brief = forecast.predict_cold_seconds() <= forecast.profile.brief_prefill_seconds
    return is_brief and all(each.duty for each in decodes)


def _get_name(record: Record) -> str:
    """Return the key by which instances get the duty to decode."""
    return record.instance.name
