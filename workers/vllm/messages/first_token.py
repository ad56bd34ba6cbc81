"""The messages that let decode reuse the first output token that prefill has sampled. Pure (no I/O).

They pass between instances, and between a scheduler and its ranks.
"""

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
"""The metadata that a prefill rank sends with its KV when it has no usable first token for the decode instance.

It is a msgpack-encoded None instead of empty bytes, because the sidecar keeps the hand-off open until it gets non-empty metadata.
"""


class StepTokens(NamedTuple):
    """The scheduler's per-step message to the ranks that lets decode reuse the first token that prefill has sampled.

    Both fields are keyed by request ID.

    Attributes:
        settings: On a prefill instance, a hash of the sampling settings of each request whose first token this step samples. The
            decode instance compares it with its own.
        adopted: On a decode instance, the token that arrived with the KV, for each request that first runs in this step.
    """

    settings: dict[str, str]
    adopted: dict[str, int]


def encode(sampled: Sampled) -> bytes:
    return msgspec.msgpack.encode(sampled)


def decode(metadata: bytes, vocab_size: int) -> Sampled | None:
    """Return the first token in a hand-off's ``metadata``, or None if it is missing, malformed or not in the vocabulary."""
    try:
        sampled = msgspec.msgpack.decode(metadata, type=Sampled)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
    return sampled if 0 <= sampled.token < vocab_size else None
