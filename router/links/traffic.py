"""Compares each KV transfer's rate with what its sharing of both ends predicts. Pure."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Collection, Iterator
from statistics import median

from kvferry.common.protocol.links import SentTransfer

# A transfer is judged once the other senders have had time to report those that overlapped with it.
_SETTLE_SECONDS = 1.0
_MAX_PENDING = 4096
_MAX_SPANS = 64
_MIN_HISTORY = 5
_MAX_HISTORY = 31
_SLOW_RATIO = 0.5
# Smaller transfers measure latency and scheduling, not bandwidth.
_MIN_BYTES = 64 << 10
# Shared memory and NIXL do not use the rails that a probe would test.
_PROBED_PATHS = ("tcp", "rdma", "rdma-direct", "staged")

_Span = tuple[float, float]


class TrafficScreen:
    """Finds transfers that justify a probe. Its state is linear in the number of sidecars."""

    def __init__(self) -> None:
        self._pending: deque[tuple[float, str, str, SentTransfer]] = deque(maxlen=_MAX_PENDING)
        self._sent: dict[str, list[_Span]] = defaultdict(list)
        self._received: dict[str, list[_Span]] = defaultdict(list)
        self._rates: dict[str, dict[tuple[str, int], list[float]]] = defaultdict(dict)

    def add(self, sender: str, receiver: str, transfer: SentTransfer, now: float) -> None:
        if transfer.bytes >= _MIN_BYTES and transfer.seconds and transfer.path in _PROBED_PATHS:
            self._pending.append((now, sender, receiver, transfer))
            for spans in (self._sent[sender], self._received[receiver]):
                spans.append(_get_span(transfer, now))
                del spans[:-_MAX_SPANS]

    def take_slow(self, now: float) -> Iterator[tuple[str, str]]:
        """Yield the sender and receiver of each new transfer that was much slower than predicted."""
        while self._pending and now - self._pending[0][0] >= _SETTLE_SECONDS:
            reported_at, sender, receiver, sent = self._pending.popleft()
            start, end = _get_span(sent, reported_at)
            overlap = max(
                sum(min(end, last) - max(start, first) for first, last in spans if first < end and last > start)
                for spans in (self._sent[sender], self._received[receiver])
            )
            if self._judge(sender, sent, concurrency=max(1.0, overlap / sent.seconds)):
                yield sender, receiver

    def retain(self, sidecars: Collection[str]) -> None:
        for table in (self._sent, self._received, self._rates):
            for name in [name for name in table if name not in sidecars]:
                del table[name]

    def _judge(self, sender: str, transfer: SentTransfer, concurrency: float) -> bool:
        """Compare with the sender's transfers of similar size to any peer, so that a pair needs no history of its own."""
        rate = transfer.bytes * concurrency / transfer.seconds
        history = self._rates[sender].setdefault((transfer.path, transfer.bytes.bit_length() // 2), [])
        is_slow = len(history) >= _MIN_HISTORY and rate < _SLOW_RATIO * median(history)
        history.append(rate)
        del history[:-_MAX_HISTORY]
        return is_slow


def _get_span(transfer: SentTransfer, reported_at: float) -> _Span:
    end = reported_at - transfer.age_seconds
    return end - transfer.seconds, end
