"""The state machine for one request in the reference engine. Pure.

WAITING ──ask──▶ ASKING ──place──▶ RUNNING ──answer──▶ ANSWERED
   ▲ ▲             │                  │
   │ └───refuse────┘                  │
   └─────────────preempt──────────────┘                any ──end──▶ ENDED

ASKING means that a block allocation is in flight. ANSWERED means that a prefill has sampled its token and is holding its blocks
for the hand-off. A decode sequence arrives with blocks, so it first moves directly from WAITING to RUNNING.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from enum import Enum
from typing import Protocol

from kvferry.common.protocol.generation import FinishReason, SamplingParams, Token
from kvferry.errors import InternalError, InvalidRequestError, KvferryError, Stage, Where
from kvferry.handoff import PagesReady
from kvferry.keys import Namespace
from kvferry.layout import Layout
from kvferry.types import BlockId, OwnerId


class Listener(Protocol):
    """Receives one sequence's events on the engine thread. Callbacks must not block or raise.

    The last call is ``on_error``, or ``on_token`` with the final token. A prefill produces only one token.
    """

    def on_blocks(self, blocks: tuple[BlockId, ...]) -> None:
        """Receive the allocated blocks in token order, before the engine writes to them. Prefill only."""

    def on_pages(self, pages: PagesReady) -> None:
        """Receive pages that are ready to send: all layers of any cached prefix, then each layer of each chunk. Prefill only."""

    def on_token(self, token: Token, cached_tokens: int) -> None:
        """Receive the next token and the number of prompt tokens that hit the prefix cache."""

    def on_error(self, error: KvferryError) -> None:
        """Receive the error that ended the sequence. Its blocks are already released."""


class State(Enum):
    WAITING = "waiting"
    ASKING = "asking"
    RUNNING = "running"
    ANSWERED = "answered"
    ENDED = "ended"


class SequenceEvent(Enum):
    ASK = "ask"
    REFUSE = "refuse"
    PLACE = "place"
    PREEMPT = "preempt"
    ANSWER = "answer"
    END = "end"


_NEXT = {
    (State.WAITING, SequenceEvent.ASK): State.ASKING,
    (State.ASKING, SequenceEvent.REFUSE): State.WAITING,
    (State.ASKING, SequenceEvent.PLACE): State.RUNNING,
    (State.WAITING, SequenceEvent.PLACE): State.RUNNING,
    (State.RUNNING, SequenceEvent.PREEMPT): State.WAITING,
    (State.RUNNING, SequenceEvent.ANSWER): State.ANSWERED,
    (State.WAITING, SequenceEvent.END): State.ENDED,
    (State.ASKING, SequenceEvent.END): State.ENDED,
    (State.RUNNING, SequenceEvent.END): State.ENDED,
    (State.ANSWERED, SequenceEvent.END): State.ENDED,
}


@dataclass(slots=True, eq=False)
class Sequence:
    """The tokens, KV blocks and progress of one request.

    Attributes:
        stage: PREFILL, which finishes with the first generated token, or DECODE.
        token_ids: The prompt followed by the generated tokens.
        blocks: The blocks held, in token order.
        computed: Number of tokens whose KV is written.
        sealed: Number of blocks published to the prefix cache.
        cached_tokens: Number of tokens that hit the prefix cache at allocation.
        refused: Whether the last allocation failed because the pool was full.
        finished: Whether the listener has received the final token.
        skip_peer_fetch: The router chose to recompute whatever this host does not store.
    """

    owner: OwnerId
    stage: Stage
    namespace: Namespace
    token_ids: list[int]
    prompt_tokens: int
    sampling: SamplingParams
    listener: Listener
    blocks: list[BlockId] = field(default_factory=list)
    computed: int = 0
    sealed: int = 0
    cached_tokens: int = 0
    refused: bool = False
    finished: bool = False
    state: State = State.WAITING
    skip_peer_fetch: bool = False

    @property
    def pending(self) -> int:
        """The number of tokens to compute before the next token can be sampled."""
        return len(self.token_ids) - self.computed

    @property
    def generating(self) -> bool:
        """Whether the sequence is decoding one token per step, rather than prefilling or recomputing."""
        return self.stage is Stage.DECODE and self.pending == 1

    def ask(self) -> None:
        """Record that a block allocation has started."""
        self._transition(SequenceEvent.ASK)

    def refuse(self) -> None:
        """Record that the allocation found the pool full, and return to waiting."""
        self._transition(SequenceEvent.REFUSE)
        self.refused = True

    def place(self, blocks: Iterable[BlockId], computed: int, sealed: int) -> None:
        """Start running with ``blocks``, which already hold the KV of the first ``computed`` tokens."""
        self._transition(SequenceEvent.PLACE)
        self.refused = False
        self.blocks = list(blocks)
        self.computed = computed
        self.sealed = sealed

    def preempt(self) -> None:
        """Clear the block table and return to waiting. The sequence's KV will be recomputed."""
        self._transition(SequenceEvent.PREEMPT)
        self._clear_blocks()

    def take(self, token_id: int, finish: FinishReason | None) -> None:
        """Append a sampled token. A prefill finishes with its first token, but keeps its blocks until :meth:`end`."""
        if self.stage is Stage.PREFILL:
            self._transition(SequenceEvent.ANSWER)
        self.token_ids.append(token_id)
        self.finished = finish is not None or self.stage is Stage.PREFILL

    def end(self) -> None:
        self._transition(SequenceEvent.END)
        self._clear_blocks()

    def refusal(self, layout: Layout, vocab_size: int, context: int) -> InvalidRequestError | None:
        """Validate the request against the pool, vocabulary and context length. Returns an error if it can never be served."""
        tokens = len(self.token_ids)
        prompt = self.prompt_tokens
        params = self.sampling
        generated = tokens - prompt
        what = ""
        field = "token_ids"
        if prompt < 1 or (self.stage is Stage.DECODE and generated < 1):
            what = "the prompt is empty" if prompt < 1 else "a decode request must include the first generated token"
        elif not all(0 <= token < vocab_size for token in self.token_ids):
            what = f"a token ID is outside the vocabulary of {vocab_size} tokens"
        elif tokens >= context:
            what = f"{tokens} tokens leave no room for a completion in a context of {context} tokens"
        elif layout.blocks_for(tokens) > layout.blocks:
            what = f"{tokens} tokens do not fit into a pool of {layout.blocks} blocks of {layout.block_tokens} tokens"
        elif params.max_tokens <= generated:
            what = f"max_tokens must exceed the {generated} already generated, got {params.max_tokens}"
            field = "max_tokens"
        elif not 0 <= params.temperature < math.inf:
            what = f"temperature must be finite and non-negative, got {params.temperature}"
            field = "temperature"
        elif not 0 < params.top_p <= 1:
            what = f"top_p must be above 0 and at most 1, got {params.top_p}"
            field = "top_p"
        elif self.stage is Stage.DECODE and len(self.blocks) < layout.blocks_for(prompt):
            what = f"{len(self.blocks)} blocks do not hold the KV of {prompt} tokens"
            field = "blocks"
        return InvalidRequestError(what, where=Where(stage=self.stage), field=field) if what else None

    def finish_with(self, token_id: int, eos: Collection[int], context: int) -> FinishReason | None:
        """Return the finish reason if ``token_id`` as the next token would end generation, otherwise None."""
        params = self.sampling
        if token_id in params.stop_token_ids or (token_id in eos and not params.ignore_eos):
            return FinishReason.STOP
        tokens = len(self.token_ids) + 1
        if tokens - self.prompt_tokens >= params.max_tokens or tokens >= context:
            return FinishReason.LENGTH
        return None

    def check_invariants(self, block_tokens: int) -> None:
        """Assert that the state, token counts and block table are consistent."""
        holds = self.state in (State.RUNNING, State.ANSWERED)
        assert holds or not (self.blocks or self.computed or self.sealed), "an inactive sequence holds blocks"  # noqa: S101
        assert 0 <= self.computed <= len(self.token_ids), "the computed token count is out of range"  # noqa: S101
        assert self.computed <= len(self.blocks) * block_tokens, "computed tokens exceed the block capacity"  # noqa: S101
        assert self.sealed * block_tokens <= self.computed, "a partial block is sealed"  # noqa: S101
        assert len(set(self.blocks)) == len(self.blocks), "the block table has duplicates"  # noqa: S101

    def _transition(self, event: SequenceEvent) -> None:
        next_state = _NEXT.get((self.state, event))
        if next_state is None:
            raise InternalError(f"sequence {self.owner}: event {event.name} is invalid in state {self.state.name}")
        self.state = next_state

    def _clear_blocks(self) -> None:
        self.blocks = []
        self.computed = self.sealed = 0
