"""The messages by which routers withdraw a model's KV after one of its instances was found faulty. Pure.

KV does not record who computed it, so all of the model's KV goes. Each engine keeps the list of withdrawals and hashes it into a
*salt*. When that changes, the engine stops using its prefix cache. Store keys include the salt, and a hand-off needs equal salts.
Earlier KV thus cannot come back, in whatever order engines learn of a withdrawal, and routers need no coordination.

Peers of other releases read these messages, so only add optional fields.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Iterable
from typing import Annotated

import msgspec

PATH = "/v1/kvferry/withdrawals"
"""Takes an :class:`Order`, and returns a :class:`Reply`."""
STATUS_HEADER = "x-kvferry-kv"
"""Has a :class:`KvStatus` in the response to a health check."""
SIGNATURE_HEADER = "x-kvferry-signature"
MAX_WITHDRAWALS = 1024
SGLANG_LABEL = "<kvferry>!"
"""Precedes the salt in the ``extra_key`` of SGLang's requests. Stored keys depend on it."""


class Withdrawal(msgspec.Struct, frozen=True):
    """The latest withdrawal on account of one instance.

    Attributes:
        label: The instance's name for operators, and ``url`` its address. Both are empty if no instance is blamed.
        models: All names of the base model.
        stamp: Unix microseconds.
        cause: A clause that can follow "because".
        is_lifted: The instance may serve again. The KV stays withdrawn.
        start_id: If set, the withdrawal is lifted once the engine has another one, or other weights than ``weights``.
        signature: Shows that a router has written all of this. Engines keep it, but do not have its key.
    """

    label: str
    url: str
    models: tuple[str, ...]
    stamp: Annotated[int, msgspec.Meta(ge=0, lt=1 << 52)]
    cause: str
    is_lifted: bool = False
    start_id: int = 0
    weights: str = ""
    signature: str = ""

    @property
    def key(self) -> str:
        return " ".join((self.label, *self.models))

    @property
    def version(self) -> int:
        return 2 * self.stamp + self.is_lifted

    def excludes(self, label: str, url: str) -> bool:
        """Return whether an instance must not serve. One without a known sidecar has its URL as its label."""
        is_same_url = url == self.url and url in (label, self.label)
        return not self.is_lifted and (label == self.label or is_same_url)


class Order(msgspec.Struct, frozen=True):
    """The withdrawals that a router knows, and its names for the receiving instance. An empty order changes nothing."""

    withdrawals: list[Withdrawal] = []
    label: str = ""
    url: str = ""


class KvStatus(msgspec.Struct, frozen=True):
    """The state of one data-parallel rank, or of all together.

    Attributes:
        start_id: A number that changes when the engine restarts, or 0 if it has not responded yet.
        num_nan_steps: How often it has seen NaN logits.
        digest: See :func:`digest_withdrawals`.
    """

    start_id: int = 0
    num_nan_steps: int = 0
    digest: str = ""


class Reply(msgspec.Struct, frozen=True):
    status: KvStatus
    withdrawals: list[Withdrawal]


def merge_withdrawals(withdrawals: Iterable[Withdrawal]) -> list[Withdrawal]:
    """Return the latest withdrawal of each instance, oldest first."""
    latest = {each.key: each for each in sorted(withdrawals, key=lambda each: each.version)}
    return sorted(latest.values(), key=lambda each: (each.stamp, each.key))[-MAX_WITHDRAWALS:]


def compute_salt(withdrawals: Iterable[Withdrawal]) -> str:
    """Return the salt after merged withdrawals. It is empty if there are none, and lifting one does not change it."""
    return _hash([(each.key, each.stamp) for each in withdrawals])


def digest_withdrawals(withdrawals: Iterable[Withdrawal]) -> str:
    """Return a hash of merged withdrawals that also covers which of them are lifted."""
    return _hash([(each.key, each.version) for each in withdrawals])


def extend_weights(weights: str, salt: str) -> str:
    """Return what store keys hash in place of the weights' identity."""
    return f"{weights}!{salt}" if salt else weights


def parse_status(header: str) -> KvStatus | None:
    try:
        return msgspec.json.decode(header, type=KvStatus) if header else None
    except (msgspec.DecodeError, ValueError):
        return None


def sign_order(body: bytes, audit_key: str) -> str:
    return hmac.new(audit_key.encode(errors="surrogatepass"), body, "sha256").hexdigest()


def _hash(entries: list[tuple[str, int]]) -> str:
    return hashlib.sha256(msgspec.json.encode(entries)).hexdigest()[:16] if entries else ""
