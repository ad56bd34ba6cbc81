"""The reference engine's sampling parameters and tokens, and what it exchanges with the router. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

import msgspec

from kvferry.types import RequestId

REFERENCE = "reference"
"""The engine's kind, as its sidecar announces it."""

ORDER_FIELD = "kvferry"
"""The field of a request body that has the router's :class:`Order`."""

HANDOFF_FAILED = 502
"""The status with which an instance reports that the KV did not arrive. The fault may be the other instance's."""


class Order(msgspec.Struct):
    """What the router adds to a client's request for one instance.

    Attributes:
        id: The ID of the response, which was ``created`` at that Unix time.
        seed: Applies if the request has none.
        attempt: Names the hand-off, and the lookup in the store.
        is_prefill: The instance only computes the KV and hands it off.
        source: The address from which the instance receives the KV. Without one, it computes the KV itself.
        is_resumed: After a failover, the client already has the start of the stream.
        output: The tokens in that start. It has none if it is only a chat's opening.
    """

    id: str
    created: int
    seed: int
    attempt: RequestId
    is_prefill: bool = False
    source: str = ""
    is_resumed: bool = False
    output: list[int] = []


class Health(msgspec.Struct):
    """The response to ``/health``.

    Attributes:
        source: The address of the instance's cache for hand-offs, or "" while it has no sidecar.
        num_running: The sequences that have blocks.
        usage: The fraction of its ``num_blocks`` that they hold.
        num_cached_tokens: Those of the ``num_prompt_tokens`` since its start that came from the store.
        token_seconds: Its prefill time per token, or 0 if unknown.
    """

    source: str = ""
    vocab_size: int = 0
    num_steps: int = 0
    num_running: int = 0
    num_waiting: int = 0
    max_sequences: int = 0
    num_blocks: int = 0
    block_tokens: int = 0
    usage: float = 0.0
    num_prompt_tokens: int = 0
    num_cached_tokens: int = 0
    token_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class SamplingParams:
    """Controls token sampling and when generation stops.

    Attributes:
        max_length: The most tokens that the prompt and the completion may have together.
        temperature: 0 selects greedy decoding.
        top_p: 1 disables nucleus sampling.
        top_k: 0 disables top-k filtering.
        seed: Each random draw depends only on the seed and the token position, so it is the same on every worker.
        top_logprobs: Number of alternatives reported with each token. None disables logprobs.
    """

    max_length: int
    temperature: float = 0.0
    top_p: float = 1.0
    top_k: int = 0
    seed: int = 0
    stop_token_ids: tuple[int, ...] = ()
    ignore_eos: bool = False
    top_logprobs: int | None = None


class FinishReason(Enum):
    """Why generation ended; the values are OpenAI's."""

    STOP = "stop"
    LENGTH = "length"


@dataclass(frozen=True, slots=True)
class TokenLogprob:
    token_id: int
    logprob: float


@dataclass(frozen=True, slots=True)
class Token:
    """A generated token. ``logprob`` and ``top`` (most likely first) are set on request, and ``finish`` on the last token."""

    token_id: int
    logprob: float | None = None
    top: tuple[TokenLogprob, ...] = ()
    finish: FinishReason | None = None


@dataclass(frozen=True, slots=True)
class WorkerLoad:
    """The number of running and queued sequences in an engine."""

    running: int
    waiting: int
