"""Sampling parameters and per-token results exchanged between the router and the reference engine."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum


@dataclass(frozen=True, slots=True)
class SamplingParams:
    """Controls token sampling and when generation stops.

    Attributes:
        temperature: 0 selects greedy decoding.
        top_p: 1 disables nucleus sampling.
        top_k: 0 disables top-k filtering.
        seed: Each random draw depends only on the seed and the token position, so it is the same on every worker.
        max_tokens: Maximum completion length, including the token that prefill generates.
        top_logprobs: Number of alternatives reported with each token. None disables logprobs.
    """

    temperature: float = 0.0
    top_p: float = 1.0
    top_k: int = 0
    seed: int = 0
    max_tokens: int = 16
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
