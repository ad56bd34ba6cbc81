"""What the reference engine needs of a model."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from numpy.typing import NDArray

from kvferry.common.protocol.generation import Token
from kvferry.errors import KvferryError
from kvferry.workers.client import KVSpec
from kvferry.workers.reference.scheduler import Chunk


class Model(Protocol):
    """A causal language model. ``spec`` has blocks of ``PAGE_TOKENS``, and ``context`` is the longest sequence."""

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
