"""Names the weights and adapters with which each step of an engine ran. Pure (no I/O).

vLLM keeps several steps in flight, and may deliver a rank's report with the output of an earlier step. So the ranks tag each
change with a step number, and the scheduler applies it when it reaches the output of the first step that the change affects.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from typing import NamedTuple

from kvferry.common.protocol.digest import hash_values
from kvferry.common.protocol.trails import UNKNOWN_VERSION
from kvferry.workers.vllm.identity.weights import WeightIdentity, combine_identities

BASE = 0
"""The adapter ID that stands for the base model's weights. Real adapter IDs start at 1."""


class ModelChange(NamedTuple):
    """A rank's report that it runs the steps after ``after_step`` with other weights or another adapter.

    ``part`` is the ID of the LoRA adapter that has changed, or 0 for the base weights. ``name`` identifies the new content.
    ``identity`` is that of new base weights.
    """

    rank: int
    after_step: int
    part: int
    name: str
    identity: WeightIdentity | None = None


def draw_unknown_name() -> str:
    """Return a random identity for unidentified weights or adapters, so that it matches no other."""
    return f"unknown-{uuid.uuid4().hex}"


class RankChanges:
    """Collects the changes to one rank's weights and LoRA adapters, to report them to the scheduler.

    Each change is tagged with ``last_step``, the number of the latest engine step, so that the scheduler knows which outputs it
    affects. The connector updates that number whenever it prepares a step.
    """

    def __init__(self, rank: int) -> None:
        self.last_step = 0
        self._rank = rank
        self._changes: list[ModelChange] = []

    def add(self, part: int, name: str | None, identity: WeightIdentity | None = None) -> None:
        """Record that the next step runs with new weights, whose digest is ``name``, or None if it is unknown.

        ``part`` is the ID of the LoRA adapter that has changed, or 0 for the base weights.
        """
        self._changes.append(ModelChange(self._rank, self.last_step, part, name or draw_unknown_name(), identity))

    def take(self) -> tuple[ModelChange, ...]:
        changes = tuple(self._changes)
        self._changes.clear()
        return changes


class ModelTimeline:
    """The weights and adapters of all ranks, as of the step whose output the scheduler is processing.

    Attributes:
        version: What users call the base weights.
    """

    def __init__(self) -> None:
        self.version = UNKNOWN_VERSION
        self._rank_identities: dict[int, WeightIdentity] = {}
        # Weight and adapter changes that ranks have reported. Each waits here until the scheduler processes the first output that
        # it affects. The integer is the last step that was scheduled before the report arrived. Steps up to that one may reuse KV
        # of the old weights, because the scheduler did not know of the change.
        self._pending: list[tuple[ModelChange, int]] = []
        # The digest of the weights that each rank has loaded, keyed by LoRA adapter ID (0 for the base model) and then by rank.
        self._rank_names: dict[int, dict[int, str]] = {}
        # Maps each LoRA adapter ID (0 for the base model) to a hash of its weights, which combines the hashes from all ranks.
        self._names: dict[int, str] = {}
        # The last step that may have used KV from replaced weights, keyed by LoRA adapter ID (0 for the base model).
        self._last_stale_steps: dict[int, int] = {}

    @property
    def has_pending_changes(self) -> bool:
        return bool(self._pending)

    def add(self, changes: Iterable[ModelChange], last_planned_step: int) -> None:
        self._pending += [(change, last_planned_step) for change in changes]

    def advance(self, step: int) -> bool:
        """Apply the reported loads of weights and adapters that happened before step number ``step``.

        Returns whether any of them replaced earlier weights or an earlier adapter with different content.
        """
        last_planned_steps = {}
        for change, last_planned_step in self._pending:
            if change.after_step < step:
                self._rank_names.setdefault(change.part, {})[change.rank] = change.name
                last_planned_steps[change.part] = last_planned_step
                if change.identity is not None:
                    self._rank_identities[change.rank] = change.identity
        if BASE in last_planned_steps and self._rank_identities:
            identities = [identity for _, identity in sorted(self._rank_identities.items())]
            self.version = combine_identities(identities).status.name or UNKNOWN_VERSION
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
        """Return the identity of the base weights or of an adapter, or None if no rank has reported it yet."""
        return self._names.get(part)

    def is_stale(self, part: int, first_step: int) -> bool:
        """Return whether a request that started in ``first_step`` may hold KV from a replaced version of weights or adapter."""
        return first_step <= self._last_stale_steps.get(part, -1)


def _combine(rank_names: dict[int, str]) -> str:
    """Merge the digests that the ranks report for the model's weights, or for one adapter, into one for the engine.

    If all ranks report the same digest, that is the result, so that engines with different numbers of ranks can match.
    """
    names = set(rank_names.values())
    return names.pop() if len(names) == 1 else hash_values(sorted(rank_names.items()))
