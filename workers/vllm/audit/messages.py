"""What the scheduler and the ranks exchange for an audit. Pure (no I/O)."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from kvferry.workers.vllm.store.messages import Adapter

__all__ = ["RankSketch", "SketchTask"]


class Purpose(Enum):
    ARRIVAL = auto()
    """Hash the KV just as it was loaded, before any step can change it."""
    DIGEST = auto()
    SKETCH = auto()


@dataclass(frozen=True, slots=True)
class Span:
    """Consecutive tokens whose KV an audit reads in one group. A state or a circular buffer is named by its last token.

    Attributes:
        blocks: The IDs of the blocks that hold them.
        is_volatile: Whether the request goes on to overwrite them, so that the ranks must copy them within this step: before its
            forward pass if they have just arrived, and otherwise after it. The scheduler holds all other blocks.
    """

    purpose: Purpose
    group: int
    tokens: range
    blocks: tuple[int, ...]
    is_volatile: bool = False


@dataclass(frozen=True, slots=True)
class SketchTask:
    """Some of a request's KV, which the ranks start to read in this step.

    Attributes:
        number: Identifies the task. A task without ``spans`` cancels the earlier one with its number.
        seed: Chooses the blocks to sketch. Only the task of the step that completes the prompt has one.
        is_urgent: Whether it must end within the step, because its router cannot wait for the sketch.
    """

    number: int
    spans: tuple[Span, ...] = ()
    seed: int | None = None
    adapter: Adapter | None = None
    is_urgent: bool = False


@dataclass(frozen=True, slots=True)
class RankSketch:
    """One rank's new results for an audit task.

    Attributes:
        weights: Identifies its weights and the adapter. Only the first report of a task with a seed has it.
        skipped: The KV that it cannot sketch.
        obstacle: Why the task has failed.
    """

    number: int
    rank: int
    records: tuple[str, ...]
    is_done: bool
    weights: str = ""
    skipped: tuple[str, ...] = ()
    obstacle: str = ""
