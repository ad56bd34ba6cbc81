"""Methods of the sidecar's classes that only callers of earlier releases use. They remain methods by alias."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager

from kvferry.handoff import Grant
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.ledger import GrantLedger
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.fabric import FabricMonitor
from kvferry.kvstore.daemon.links.port_activity import ByteCounts, _compute_rates
from kvferry.kvstore.daemon.membership.announcer import Announcer
from kvferry.transfer.fabric.diagnosis import Diagnosis, classify
from kvferry.types import BlockId, Epoch, GrantId, OwnerId, RequestId


def is_quarantined(self: Store, owner: OwnerId) -> bool:
    """Return whether the blocks that the request ``owner`` held are withheld from reuse, as a peer may still access them."""
    with self._lock:
        return self._pool.is_quarantined(owner)


def stored_prompts(self: Store, known: Collection[BlockKey]) -> tuple[tuple[BlockKey, ...], ...]:
    """Return the block keys of each cached prefix. Skip prefixes whose last key is among those already ``known``."""
    with self._lock:
        return self._pool.stored_prompts(known)


def renew(self: Store, owner: OwnerId, seconds: float) -> None:
    """Extend the lease that protects the blocks of the request ``owner`` from eviction, until ``seconds`` from now."""
    with self._lock:
        self._pool.renew(owner, self._clock.now() + seconds)


@contextmanager
def counting(self: Store, grant: GrantId) -> Iterator[None]:
    """Within this context, wake the waiter of the incoming transfer ``grant`` each time that pages arrive.

    Contexts for the same transfer must not overlap, because the first to end stops the notifications.
    """
    self.counted.add(grant)
    try:
        yield
    finally:
        self.counted.discard(grant)


def layers_in(self: Store, grant: GrantId, epoch: Epoch) -> int:
    """Return how many leading layers of an incoming transfer have arrived. Raises StaleGrantError if it has ended."""
    with self._lock:
        return self._grants.layers_in(grant, epoch)


def create(
    self: GrantLedger,
    request: RequestId,
    blocks: tuple[BlockId, ...],
    tokens: int,
    cached_tokens: int,
    deadline: float,
    every: int,
) -> tuple[Grant, list[GrantId]]:
    """Open a new grant. Return it and the result of :meth:`GrantLedger.open`."""
    grant = Grant(*self.numbers.next(), request, blocks, tokens, cached_tokens, every)
    return grant, self.open(grant, deadline)


def diagnose(self: FabricMonitor, seconds: float, peer: str = "", port: str = "") -> Diagnosis:
    """Diagnose a network problem from the counter increases in the last ``seconds``, optionally for one peer or port."""
    return classify(self.get_deltas(seconds, peer, port))


def compute_cross_rate(self: ByteCounts, earlier: ByteCounts, port: str, *, sent: int = 0, received: int = 0) -> float:
    """Return the bytes per second of other traffic on a port since ``earlier``, excluding the probe's own bytes.

    The result is that of the busier direction, because traffic in the reverse direction delays the probe's ACKs.
    """
    return max(_compute_rates(earlier, self, port, sent, received))


def changed(self: Announcer) -> None:
    """Request an immediate announcement. Call this on the event loop."""
    self._changed.set()
