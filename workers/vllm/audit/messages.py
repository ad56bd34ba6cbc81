"""What the scheduler and the ranks exchange for an audit. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from kvferry.common.protocol.sketches import Part
from kvferry.workers.vllm.store.messages import Adapter

__all__ = ["RankSketch", "SketchTask"]


@dataclass(frozen=True, slots=True)
class SketchTask:
    """A prompt to sketch after the step that completes it.

    Attributes:
        number: Tells this task from an earlier one for the same order, whose request was preempted.
        tables: The request's blocks in each KV cache group.
        has_drafts: Whether the step also computes draft tokens, so that a recurrent state is not that of the prompt.
    """

    id: str
    number: int
    num_tokens: int
    seed: int
    tables: tuple[tuple[int, ...], ...]
    adapter: Adapter | None = None
    has_drafts: bool = False


@dataclass(frozen=True, slots=True)
class RankSketch:
    """One rank's result. ``weights`` identifies its weights and the adapter. ``obstacle`` says why it has no parts."""

    id: str
    number: int
    rank: int
    weights: str = ""
    parts: tuple[Part, ...] = ()
    obstacle: str = ""
