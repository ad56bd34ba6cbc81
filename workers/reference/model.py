"""What the reference engine needs of a model."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from numpy.typing import NDArray

from kvferry.common.protocol.generation import SamplingParams, Token
from kvferry.errors import KvferryError

if TYPE_CHECKING:
    from kvferry.workers.client import KVSpec

PAGE_TOKENS = 16
"""The tokens in a block of the engine's own cache. Both sides of a hand-off need the same number, so it is not a setting."""


@dataclass(frozen=True, slots=True)
class Chunk:
    """The tokens of one sequence that a step computes.

    Attributes:
        first: The position of the first of them in the sequence.
        blocks: The sequence's block table.
        sampling: How to sample the token that follows them, or None if none is wanted.
    """

    token_ids: Sequence[int]
    first: int
    blocks: Sequence[int]
    sampling: SamplingParams | None


class Model(Protocol):
    """A causal language model. ``spec`` has blocks of :data:`PAGE_TOKENS`, and ``context`` is the longest sequence."""

    name: str
    spec: KVSpec
    context: int
    vocab_size: int
    eos_token_ids: frozenset[int]

    def forward(
        self, kv: NDArray[Any], chunks: Sequence[Chunk], after_layer: Callable[[], None]
    ) -> list[Token | KvferryError | None]:
        """Write the chunks' KV to ``kv``, and return each one's next token, or the error that prevented sampling it.

        ``kv`` is ``[layers, 2, num_blocks, PAGE_TOKENS, heads, head_dim]``. ``after_layer`` may raise to abandon the step.
        """
