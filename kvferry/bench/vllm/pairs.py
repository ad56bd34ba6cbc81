"""Compares setups prompt by prompt. Every setup receives the same prompts in the same order."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import comb
from operator import sub, truediv
from statistics import median

from rich import box
from rich.table import Table

from kvferry.bench.vllm.results import Round
from kvferry.common.terminal import create_console

_REFERENCES = ("kvferry", "kvferry-nixl")  # The first that was measured is compared with the others.
_SINGLE = "single"
_TAIL_PROBABILITY = 0.025
_FILE_WIDTH = 150


@dataclass(frozen=True, slots=True)
class Estimate:
    """A median over the prompts and its confidence interval of at least 95%, which needs 6 prompts."""

    median: float
    interval: tuple[float, float] | None


@dataclass(frozen=True, slots=True)
class Comparison:
    """One setup's paired results. A field is None if the run lacks the setup that it refers to.

    In a run without kvferry, kvferry-nixl takes its place.

    Attributes:
        ttft_ratio: kvferry's TTFT divided by this setup's. ``tpot_ratio`` is the same for TPOT.
        added_ttft: This setup's TTFT minus the single engine's, in seconds.
        added_ttft_ratio: The median that kvferry adds divided by the median that this setup adds, if that is positive.
    """

    setup: str
    num_prompts: int
    ttft_ratio: Estimate | None
    tpot_ratio: Estimate | None
    added_ttft: Estimate | None
    added_ttft_ratio: float | None


def estimate_median(values: Iterable[float]) -> Estimate:
    """Take the interval from the order statistics, as the sign test does. That assumes nothing about the distribution."""
    ordered = sorted(values)
    size = len(ordered)
    rank = 0
    num_outcomes = 1
    while num_outcomes / 2**size <= _TAIL_PROBABILITY:
        rank += 1
        num_outcomes += comb(size, rank)
    return Estimate(median(ordered), (ordered[rank - 1], ordered[-rank]) if rank else None)


def compare_setups(rounds: Mapping[str, Sequence[Round]]) -> list[Comparison]:
    ttfts = {name: [ttft for each in measured for ttft in each.ttfts] for name, measured in rounds.items()}
    tpots = {name: [tpot for each in measured for tpot in each.tpots] for name, measured in rounds.items()}
    names = [name for name in rounds if ttfts[name]]
    reference = _find_reference(names)
    added = {
        name: estimate_median(map(sub, ttfts[name], ttfts[_SINGLE])) for name in names if _SINGLE in names and name != _SINGLE
    }

    def divide(values: Mapping[str, list[float]], name: str) -> Estimate | None:
        if reference not in names or name == reference or 0 in values[name]:  # TPOT is 0 if all tokens arrive together.
            return None
        return estimate_median(map(truediv, values[reference], values[name]))

    def divide_added(name: str) -> float | None:
        if name == reference or not {name, reference} <= added.keys() or added[name].median <= 0:
            return None
        return added[reference].median / added[name].median

    return [
        Comparison(name, len(ttfts[name]), divide(ttfts, name), divide(tpots, name), added.get(name), divide_added(name))
        for name in names
    ]


def show_comparisons(comparisons: Sequence[Comparison]) -> None:
    """Print the columns that have values."""
    reference = _find_reference([each.setup for each in comparisons])
    columns = {
        f"TTFT, {reference} / setup": [format_estimate(each.ttft_ratio, 1, 3) for each in comparisons],
        f"TPOT, {reference} / setup": [format_estimate(each.tpot_ratio, 1, 3) for each in comparisons],
        "TTFT added to single, ms": [format_estimate(each.added_ttft, 1e3, 1) for each in comparisons],
        f"added, {reference} / setup": [
            "" if each.added_ttft_ratio is None else f"{each.added_ttft_ratio:.2f}" for each in comparisons
        ],
    }
    if columns := {heading: cells for heading, cells in columns.items() if any(cells)}:
        title = f"Median over {comparisons[0].num_prompts} paired prompts (95% confidence interval)"
        table = Table("setup", *columns, title=title, box=box.SIMPLE_HEAD)
        for each, *cells in zip(comparisons, *columns.values(), strict=True):
            table.add_row(each.setup, *cells)
        create_console(piped_width=_FILE_WIDTH).print(table)


def _find_reference(names: Sequence[str]) -> str:
    return next((name for name in _REFERENCES if name in names), _REFERENCES[0])


def format_estimate(estimate: Estimate | None, scale: float, digits: int) -> str:
    if estimate is None:
        return ""
    middle, *bounds = (f"{scale * value:.{digits}f}" for value in (estimate.median, *(estimate.interval or ())))
    return f"{middle} ({' to '.join(bounds)})" if bounds else middle
