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
    """A range of tokens whose KV an audit reads in one KV cache group.

    For a recurrent state or a circular buffer, the range has only the last token that was written to it.

    Attributes:
        blocks: The IDs of the blocks that have the tokens' KV.
        is_volatile: Whether the request will overwrite the blocks, so that the ranks must copy them within this step. They copy
            newly loaded KV before the forward pass, and other KV after it. If it is false, the scheduler keeps the blocks
            allocated until they have been read.
    """

    purpose: Purpose
    group: int
    tokens: range
    blocks: tuple[int, ...]
    is_volatile: bool = False


@dataclass(frozen=True, slots=True)
class SketchTask:
    """Tells the ranks to start reading some token ranges (``spans``) of a request's KV for an audit in this step.

    Attributes:
        number: Identifies the task. A task without ``spans`` cancels the earlier one with its number.
        seed: Selects the blocks to compare with a recomputation. Only the task of the prompt's last step has a seed.
        is_urgent: Whether the task must end within the step, because the router cannot wait for its results.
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
        weights: Identifies the rank's weights and the request's LoRA adapter. It is set only in the first report for the task of
            the prompt's last step.
        skipped: Descriptions of the kinds of KV that the rank cannot compare with a recomputation.
        obstacle: Why the task has failed.
    """

    number: int
    rank: int
    records: tuple[str, ...]
    is_done: bool
    weights: str = ""
    skipped: tuple[str, ...] = ()
    obstacle: str = ""
