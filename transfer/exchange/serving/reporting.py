"""Builds the reports of a prefill rank's transfers, which say why a transfer took a slow path."""

from __future__ import annotations

from kvferry.errors import (
    KvferryError,
)
from kvferry.handoff import HandoffReport, Ticket
from kvferry.transfer.exchange.direct import (
    UNREACHABLE_SECONDS,
    is_rdma_unreachable,
)
from kvferry.transfer.exchange.sends import (
    Record,
)
from kvferry.transfer.exchange.serving.records import OfferRecord, Outbox, SendRecord
from kvferry.transfer.exchange.tally import Tally, sum_reports
from kvferry.types import NodeAddress, Path, RequestId

_DEVICE_BACKOFF_SECONDS = 300.0


class DeviceFailures:
    """The peers for which GPUDirect has recently failed, and whose KV therefore passes through host memory.

    Attributes:
        by_peer: The time of the next attempt, and the cause.
    """

    def __init__(self) -> None:
        self.by_peer: dict[NodeAddress, tuple[float, str]] = {}

    def add(self, peer: NodeAddress, error: KvferryError, now: float) -> None:
        backoff = UNREACHABLE_SECONDS if is_rdma_unreachable(error) else _DEVICE_BACKOFF_SECONDS
        self.by_peer[peer] = now + backoff, error.why or error.what

    def find_cause(self, peer: NodeAddress) -> str | None:
        failure = self.by_peer.get(peer) if self.by_peer else None  # The usual case does not hash the address.
        return failure[1] if failure else None

    def expire(self, now: float) -> None:
        self.by_peer = {peer: failure for peer, failure in self.by_peer.items() if failure[0] > now}


class Reporter:
    """Sums up the transfers of the rank at ``address``."""

    def __init__(self, address: NodeAddress, outbox: Outbox, device_failures: DeviceFailures) -> None:
        self._address = address
        self._outbox = outbox
        self._device_failures = device_failures

    def sum_request(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> HandoffReport:
        """Return the report for the response to one request."""
        reports = send.reports or [self._make_empty_report(ticket.grant.request, ticket.target)]
        return sum_reports(reports, offer.terms.num_tokens, self._explain(offer, ticket.target, send.request.detail))

    def record(self, offer: OfferRecord, target: NodeAddress, tally: Tally, error: KvferryError | None) -> None:
        """Have all transfers of an offer to one decode rank logged and counted."""
        reports = tally.reports or [self._make_empty_report(offer.terms.name, target)]
        report = sum_reports(reports, offer.terms.num_tokens, self._explain(offer, target, tally.detail), tally.busy_seconds)
        self._outbox.commands.append(Record(report, error, offer.terms.namespace, tally.trace, tally.started_at))

    def _explain(self, offer: OfferRecord, target: NodeAddress, detail: str) -> str:
        cause = self._device_failures.find_cause(target)
        ours = offer.terms.detail if cause is None else f"GPUDirect unavailable: {cause}"
        return f"{detail}; {ours}" if detail and ours else detail or ours

    def _make_empty_report(self, request: RequestId, target: NodeAddress) -> HandoffReport:
        return HandoffReport(
            request, self._address, target, Path.TCP, tokens=0, bytes=0, pages=0, transfer_seconds=0.0, tail_seconds=0.0
        )
