"""Finds the split of a pool with fixed roles that would sustain the highest rate of its present load. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.duties.needs import RECENT_SECONDS, Needs, Split
from kvferry.types import Role


class Advice(NamedTuple):
    """A split of the same GPUs. ``gain`` is the rate that it would sustain, as a multiple of the present split's."""

    num_prefills: int
    num_decodes: int
    gain: float


def advise_split(records: Sequence[Record], needs: Needs, *, prefills_on_decodes: bool = False) -> Advice | None:
    """Return the best split, or None unless the pool has both fixed roles, no others, and enough recent load."""
    prefills = [each for each in records if each.instance.role is Role.PREFILL]
    decodes = [each for each in records if each.instance.role is Role.DECODE]
    mean = needs.lasting  # Fixed roles cannot follow a shift.
    if not (prefills and decodes) or len(prefills) + len(decodes) < len(records):
        return None
    if not (needs.is_known and mean.seconds >= RECENT_SECONDS and mean.prefill and mean.decode):
        return None
    prefill_gpus = fmean(map(_count_gpus, prefills))
    decode_gpus = fmean(map(_count_gpus, decodes))
    num_gpus = sum(map(_count_gpus, records))
    absorbed = needs.stall_tolerance if prefills_on_decodes else 0.0
    present_rate = _predict_rate(mean, len(prefills), len(decodes), absorbed)
    best = Advice(len(prefills), len(decodes), 1.0)
    for num_decodes in range(1, int(num_gpus / decode_gpus) + 1):
        num_prefills = int((num_gpus - num_decodes * decode_gpus) / prefill_gpus + 1e-6)
        gain = _predict_rate(mean, num_prefills, num_decodes, absorbed) / present_rate
        if num_prefills and gain > best.gain:
            best = Advice(num_prefills, num_decodes, gain)
    return best


def _predict_rate(mean: Split, num_prefills: int, num_decodes: int, absorbed: float) -> float:
    """Return the multiple of the present load at which the first of the two roles is saturated.

    Local prefills use the fraction ``absorbed`` of the decode instances' spare time.
    """
    prefill_rate = (num_prefills + absorbed * num_decodes) / (mean.prefill + absorbed * mean.decode)
    return min(prefill_rate, num_decodes / mean.decode)


def _count_gpus(record: Record) -> int:
    """Return an instance's tensor-parallel times its data-parallel size, as far as they are known."""
    layout = record.instance.kv_format.layout
    return (layout.tp_size if layout else 1) * record.num_ranks
