"""The hand-off rules that differ between vLLM engines and users of kvferry's Python ``Client``, such as SGLang.

There is one policy for each :class:`~.messages.Kind`. Pure (no I/O).
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Protocol

from kvferry.common.protocol.digest import find_mismatch
from kvferry.errors import FingerprintMismatchError, KvferryError, LayoutMismatchError, PeerUnavailableError, ProtocolError
from kvferry.transfer.exchange.messages import Kind, KvRequest, Offer, Send
from kvferry.transfer.exchange.reading import WHERE, make_ended_error, make_refusal
from kvferry.types import RequestId


class Policy(Protocol):
    """The hand-off rules for one kind of engine: vLLM, or a user of kvferry's Python ``Client``.

    Attributes:
        has_unique_names: Whether each hand-off has an ID (name) that is never reused, even after the hand-off has ended.
        has_notes: Whether a decode rank can send application data (a note), for which the prefill rank may wait before it makes
            its KV available.
        returns_reports: Whether the prefill rank receives the statistics of its transfers when its hand-off ends.
        has_cached_prefix: Whether a decode rank may already have a prompt's leading blocks, which it then never requests.
    """

    has_unique_names: bool
    has_notes: bool
    returns_reports: bool
    has_cached_prefix: bool

    def count_readers(self, offer: Offer, request: KvRequest) -> int:
        """Return how many decode ranks must receive a prompt's KV before the prefill rank may free it."""

    def find_intrusion(self, offer: Offer, request: Send, requested: Container[tuple[int, int]]) -> KvferryError | None:
        """Return an error if the requesting decode rank must not receive this prompt's KV, otherwise None.

        ``offer`` describes the KV that the prefill rank holds. ``requested`` lists the earlier requests for it, so that a
        duplicate can be refused. A prompt can be requested in several parts, so each entry is (decode rank index, part index).
        """

    def require_same_kv(self, offer: Offer, request: KvRequest, ours: int, theirs: int, *, wants_kv: bool) -> None:
        """Raise KvferryError unless the KV that the decode rank requests matches the KV that the prefill rank has.

        ``ours`` is the prefill rank's block size in tokens, and ``theirs`` the decode rank's.
        """

    def explain_end(self, name: RequestId, cause: KvferryError | None = None) -> KvferryError:
        """Return the error for a request whose KV the prefill rank no longer has. ``cause`` is the reason, if it is known."""

    def explain_decline(self, name: RequestId, side: str) -> KvferryError:
        """Return the error to report when a hand-off is declined by ``side``, which is its sender or its receiver."""

    def explain_stale_grant(self, name: RequestId, error: KvferryError) -> KvferryError:
        """Return the error to report when a transfer finds that the receiver has revoked its permission to write."""


class _VllmPolicy:
    has_unique_names = False
    has_notes = False
    returns_reports = False
    has_cached_prefix = True

    def count_readers(self, offer: Offer, request: KvRequest) -> int:
        return max(1, request.num_readers)

    def find_intrusion(self, offer: Offer, request: Send, requested: Container[tuple[int, int]]) -> KvferryError | None:
        if request.reader >= self.count_readers(offer, request):
            hint = "The router must forward kv_transfer_params unchanged."
            return make_refusal(offer.name, "the requested KV heads belong to another rank", hint)
        is_repeated = (request.reader, request.number) in requested
        return make_refusal(offer.name, "another engine has requested it") if is_repeated else None

    def require_same_kv(self, offer: Offer, request: KvRequest, ours: int, theirs: int, *, wants_kv: bool) -> None:
        if (wants_kv or request.digest) and (mismatch := find_mismatch(offer.digest, request.digest)):
            raise make_refusal(offer.name, mismatch.why, mismatch.hint)

    def explain_end(self, name: RequestId, cause: KvferryError | None = None) -> KvferryError:
        return cause or make_ended_error(name, is_client=False)

    def explain_decline(self, name: RequestId, side: str) -> KvferryError:
        return self.explain_end(name)

    def explain_stale_grant(self, name: RequestId, error: KvferryError) -> KvferryError:
        return error


class _ClientPolicy:
    has_unique_names = True
    has_notes = True
    returns_reports = True
    has_cached_prefix = False

    def count_readers(self, offer: Offer, request: KvRequest) -> int:
        return offer.num_readers

    def find_intrusion(self, offer: Offer, request: Send, requested: Container[tuple[int, int]]) -> KvferryError | None:
        return None  # The receivers of a Python client's hand-off do not identify themselves, so any request is accepted.

    def require_same_kv(self, offer: Offer, request: KvRequest, ours: int, theirs: int, *, wants_kv: bool) -> None:
        for error, field, sent, wanted in (
            (FingerprintMismatchError, "weight_version", offer.weight_version, request.weight_version),
            (LayoutMismatchError, "block_tokens", ours, theirs),
            (ProtocolError, "num_blocks", offer.lengths[0], request.num_blocks),
        ):
            if sent != wanted:
                why = f"{field}: {sent!r} on the sender, {wanted!r} on the receiver"
                raise error(f"cannot hand off {offer.name}", where=WHERE, why=why, field=field)

    def explain_end(self, name: RequestId, cause: KvferryError | None = None) -> KvferryError:
        return make_ended_error(name, is_client=True)

    def explain_decline(self, name: RequestId, side: str) -> KvferryError:
        return PeerUnavailableError(f"the {side} of {name} aborted or failed", where=WHERE)

    def explain_stale_grant(self, name: RequestId, error: KvferryError) -> KvferryError:
        return make_receiver_error(name)


POLICIES: Mapping[Kind, Policy] = {Kind.VLLM: _VllmPolicy(), Kind.CLIENT: _ClientPolicy()}


def make_receiver_error(name: RequestId) -> KvferryError:
    return PeerUnavailableError(f"the receiver of {name} aborted or exited", where=WHERE)
