"""The messages about first tokens that pass between instances, and between a scheduler and its ranks. Pure (no I/O)."""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

import msgspec


class TokenOutcome(StrEnum):
    """``PREFILL`` if a hand-off has supplied the first token, and otherwise why it has not. The values are metric labels."""

    PREFILL = "prefill"
    MODEL = "model"
    ENGINE = "engine"
    LOGPROBS = "logprobs"
    SEED = "seed"
    MIN_TOKENS = "min_tokens"
    RESUMED = "resumed"
    AUDIT = "audit"
    SPLIT = "split_prefill"
    FAILED_LOAD = "failed_load"
    NOT_SENT = "not_sent"
    SETTINGS = "settings"
    ADAPTER = "adapter"
    WEIGHTS = "weights"


class Sampled(msgspec.Struct, frozen=True):
    """A hand-off's metadata: a prompt's first token, and the digest of the ``settings`` with which it was sampled."""

    token: int
    settings: str


NO_TOKEN = msgspec.msgpack.encode(None)
"""The metadata of a prefill without a usable token. It is not empty, because the sidecar waits for metadata."""


class StepTokens(NamedTuple):
    """The scheduler's message to the ranks. Both fields are indexed by request.

    Attributes:
        settings: The digests of the sampling settings of the prefills whose tokens this step samples.
        adopted: The first tokens that hand-offs have supplied, for the requests that run for the first time in this step.
    """

    settings: dict[str, str]
    adopted: dict[str, int]


def encode(sampled: Sampled) -> bytes:
    return msgspec.msgpack.encode(sampled)


def decode(metadata: bytes, vocab_size: int) -> Sampled | None:
    """Return None unless a peer's ``metadata`` has a valid token."""
    try:
        sampled = msgspec.msgpack.decode(metadata, type=Sampled)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
    return sampled if 0 <= sampled.token < vocab_size else None
