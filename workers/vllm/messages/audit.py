"""What the scheduler and the ranks exchange for an audit. Pure (no I/O)."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from kvferry.workers.vllm.messages.store import Adapter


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
    """Tells the ranks to start reading parts of a request's KV in this step, for an audit of its correctness.

    Attributes:
        number: The task's ID.
        spans: The token ranges to read. If it is empty, this message cancels the earlier task with the same ID.
        seed: The random seed that selects blocks to compare with recomputed KV. It is set only in the prefill's last step.
        is_urgent: Whether the ranks must finish within this step, because the router cannot wait for later results.
    """

    number: int
    spans: tuple[Span, ...] = ()
    seed: int | None = None
    adapter: Adapter | None = None
    is_urgent: bool = False


@dataclass(frozen=True, slots=True)
class RankSketch:
    """A rank's report to the scheduler of its new results for a KV audit task, such as hashes of the KV.

    Attributes:
        weights: Identifies the rank's weights and the request's LoRA adapter. It is sent only once, for the step that completes
            the prompt.
        skipped: Describes the kinds of KV that the rank cannot compare with a recomputation.
        obstacle: Why the task has failed, or "" if it has not.
    """

    number: int
    rank: int
    records: tuple[str, ...]
    is_done: bool
    weights: str = ""
    skipped: tuple[str, ...] = ()
    obstacle: str = ""
