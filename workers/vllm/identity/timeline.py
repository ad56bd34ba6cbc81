"""Names the weights and adapters with which each step of an engine ran. Pure.

vLLM keeps several steps in flight, and may deliver a rank's report with the output of an earlier step. So the ranks date each
change, and the scheduler applies it when it reaches the output of the first step that the change affects.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from typing import NamedTuple

from kvferry.common.protocol.digest import hash_values

BASE = 0
"""Stands for the model's own weights among the IDs of adapters, which start at 1."""


class ModelChange(NamedTuple):
    """The ``name`` of what a rank holds as ``part``, an adapter's ID or ``BASE``, in all steps that follow ``after_step``."""

    rank: int
    after_step: int
    part: int
    name: str


def draw_unknown_name() -> str:
    """Return a name for unidentified content, which matches only itself."""
    return f"unknown-{uuid.uuid4().hex}"


class RankChanges:
    """Collects the changes of one rank. Its owner sets ``last_step`` to the number of each step that it has prepared."""

    def __init__(self, rank: int) -> None:
        self.last_step = 0
        self._rank = rank
        self._changes: list[ModelChange] = []

    def add(self, part: int, name: str | None) -> None:
        """Record what the next step uses. ``name`` is None if the content is unknown."""
        self._changes.append(ModelChange(self._rank, self.last_step, part, name or draw_unknown_name()))

    def take(self) -> tuple[ModelChange, ...]:
        changes = tuple(self._changes)
        self._changes.clear()
        return changes


class ModelTimeline:
    """The scheduler's view of all ranks, as of the step whose output it has reached."""

    def __init__(self) -> None:
        self._pending: list[tuple[ModelChange, int]] = []  # each with the last step that was planned without knowing of it
        self._rank_names: dict[int, dict[int, str]] = {}  # by part and rank
        self._names: dict[int, str] = {}  # by part
        self._last_stale_steps: dict[int, int] = {}  # by part

    @property
    def has_pending_changes(self) -> bool:
        return bool(self._pending)

    def add(self, changes: Iterable[ModelChange], last_planned_step: int) -> None:
        self._pending += [(change, last_planned_step) for change in changes]

    def advance(self, step: int) -> bool:
        """Apply the changes that precede ``step``, and return whether they have replaced any weights or adapter."""
        last_planned_steps = {}
        for change, last_planned_step in self._pending:
            if change.after_step < step:
                self._rank_names.setdefault(change.part, {})[change.rank] = change.name
                last_planned_steps[change.part] = last_planned_step
        self._pending = [each for each in self._pending if each[0].after_step >= step]
        has_replaced = False
        for part, last_planned_step in last_planned_steps.items():
            name = _combine(self._rank_names[part])
            if self._names.get(part, name) != name:
                self._last_stale_steps[part] = last_planned_step
                has_replaced = True
            self._names[part] = name
        return has_replaced

    def get_name(self, part: int) -> str | None:
        """Return the name of a part, or None if no rank has reported it yet."""
        return self._names.get(part)

    def is_stale(self, part: int, first_step: int) -> bool:
        """Return whether a request that got its first KV for ``first_step`` may hold some from a replaced version of a part."""
        return first_step <= self._last_stale_steps.get(part, -1)


def _combine(rank_names: dict[int, str]) -> str:
    """Return a name that does not depend on the number of ranks, provided that they agree."""
    names = set(rank_names.values())
    return names.pop() if len(names) == 1 else hash_values(sorted(rank_names.items()))
