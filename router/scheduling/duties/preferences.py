"""Narrows the candidates of a request to the instances that have the right duty. Pure.

A duty is a preference. An instance whose duty is to decode may still prefill a request of its own, and any instance takes what
no other can.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.candidates import Candidates
from kvferry.router.scheduling.duties.needs import count_slots, measure_occupancy
from kvferry.router.scheduling.estimates.engines import Profile
from kvferry.router.scheduling.forecast import Forecast
from kvferry.types import Role

_MAX_FILL = 0.97


def prefer_duties(classes: Sequence[Candidates], forecast: Forecast) -> list[Candidates]:
    """Return the candidates to try first, for each compatibility class that has some."""
    on_duty = [(each, [record for record in each.decodes if record.is_decoding]) for each in classes]
    if not any(decodes for _, decodes in on_duty):
        on_duty = [(each, [_find_next_decode(each.decodes)]) for each in classes]
    narrowed = [_narrow(each, decodes, forecast) for each, decodes in on_duty if decodes]
    # With several KV formats, a decode instance is in several classes. If one of them has prefill instances, that one counts.
    paired = {each.decodes[0] for each in narrowed if each.prefills}
    return [each for each in narrowed if each.prefills or each.decodes[0] not in paired]


def has_room(record: Record, profile: Profile, num_tokens: float, max_fill: float = _MAX_FILL) -> bool:
    """Return whether an instance can take one more stream, of ``num_tokens``."""
    occupancy = measure_occupancy(record, profile)
    fits = occupancy.num_tokens + num_tokens <= max_fill * record.backlog.capacity_tokens
    return fits and occupancy.num_streams + 1 <= count_slots(record)


def _narrow(candidates: Candidates, decodes: list[Record], forecast: Forecast) -> Candidates:
    prefills: Sequence[Record] = [each for each in candidates.prefills if each.duty is not Role.DECODE]
    if not (prefills or candidates.allows_local):
        prefills = candidates.prefills
    with_room = [each for each in decodes if has_room(each, forecast.profile, forecast.num_tokens)]
    return replace(candidates, prefills=prefills, decodes=with_room or decodes)


def _find_next_decode(records: Sequence[Record]) -> Record:
    """Return the instance that would be the first to get the duty to decode."""
    return min(records, key=lambda each: each.instance.name)
