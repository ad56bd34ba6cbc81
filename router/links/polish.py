"""Attributes slow links to their sender, their receiver or their own path, by median polish of a sparse matrix. Pure."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping
from enum import Enum
from statistics import median_high
from typing import NamedTuple

MIN_PEERS = 3
"""With fewer peers, a median cannot tell a slow port from a slow path."""

_NUM_SWEEPS = 3
_SLOW_EFFECT = math.log(0.6)
_ROW = 0
_COLUMN = 1


class End(NamedTuple):
    """One end of a link."""

    sidecar: str
    path: str
    rail: str


class Scope(Enum):
    SENDER = "sender"
    RECEIVER = "receiver"
    PATH = "path"
    FABRIC = "fabric"
    UNKNOWN = "unknown"


_Cell = tuple[End, End]
_Lines = Mapping[End, list[_Cell]]


def attribute(ratios: Mapping[_Cell, float]) -> dict[_Cell, Scope]:
    """Return what would explain each (sender, receiver) cell being slow. ``ratios`` are measured over expected bandwidth.

    The fit is log(ratio) = sender effect + receiver effect + residual. Median polish favors the side that it sweeps first, so
    it runs in both orders, and a cell on which they disagree is UNKNOWN.
    """
    lines = _group(ratios, _ROW), _group(ratios, _COLUMN)
    fits = [_polish(ratios, lines, order) for order in ((_ROW, _COLUMN), (_COLUMN, _ROW))]

    def explain(cell: _Cell) -> Scope:
        row, column = ([fit.get((side, cell[side]), 0.0) < _SLOW_EFFECT for fit in fits] for side in (_ROW, _COLUMN))
        if all(row) or all(column):
            return Scope.SENDER if all(row) else Scope.RECEIVER
        has_peers = cell[_ROW] in lines[_ROW] and cell[_COLUMN] in lines[_COLUMN]
        return Scope.PATH if has_peers and not any(row + column) else Scope.UNKNOWN

    return {cell: explain(cell) for cell in ratios}


def _group(ratios: Mapping[_Cell, float], side: int) -> _Lines:
    """Return the rows or columns that have enough peers."""
    lines = defaultdict(list)
    for cell in ratios:
        lines[cell[side]].append(cell)
    return {end: cells for end, cells in lines.items() if len({cell[1 - side].sidecar for cell in cells}) >= MIN_PEERS}


def _polish(ratios: Mapping[_Cell, float], lines: tuple[_Lines, _Lines], order: tuple[int, int]) -> dict[tuple[int, End], float]:
    residuals = {cell: math.log(ratio) for cell, ratio in ratios.items()}
    effects: dict[tuple[int, End], float] = defaultdict(float)
    for side in order * _NUM_SWEEPS:
        for end, cells in lines[side].items():
            # The high median blames a port only if most of its links are slow. No port makes a link faster than expected.
            step = min(median_high(residuals[cell] for cell in cells), -effects[side, end])
            effects[side, end] += step
            for cell in cells:
                residuals[cell] -= step
    return effects
