"""Faults planted into the product on purpose: the simulation is worth what it finds of them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from typing import Any, NamedTuple
from unittest import mock
from weakref import WeakKeyDictionary

from kvferry.common.waiting import shield
from kvferry.control import Acquire, Acquired
from kvferry.errors import ProtocolError
from kvferry.handoff import PagesReady
from kvferry.keys import Namespace, block_keys
from kvferry.kvstore.daemon.blocks.store import PoolGeneration, Store
from kvferry.kvstore.daemon.pools.holds import Holds
from kvferry.kvstore.daemon.tiers.restorer import Restorer
from kvferry.kvstore.daemon.transfers.outgoing import OutgoingTransfers
from kvferry.kvstore.holds import Hold
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.deadlines import Deadlines
from kvferry.kvstore.pool.table import BlockTable
from kvferry.router.fleet import instances
from kvferry.router.request.lifecycle import Attempts
from kvferry.transfer import plan
from kvferry.transfer.grants import GrantState, GrantTable, arrivals
from kvferry.transfer.grants import table as grants
from kvferry.transfer.grants.arrivals import Arrivals
from kvferry.transfer.send.credit import Credit
from kvferry.types import BlockId, Epoch, GrantId, OwnerId

Patch = tuple[object, str, object]


def _reuse_without_quiescence() -> Iterator[Patch]:
    """Blocks of a grant that failed are free at once, whatever may still land in them."""
    yield BlockPool, "quarantine", BlockPool.release
    yield BlockPool, "release_quarantine", lambda self, owner: None


def _source_freed_while_read() -> Iterator[Patch]:
    """A prompt's blocks are let go while its hand-off still reads them."""

    def release(self: OutgoingTransfers, owner: OwnerId, life: PoolGeneration) -> None:
        life.store.release(owner)

    yield OutgoingTransfers, "release", release


def _epoch_not_compared() -> Iterator[Patch]:
    """What was meant for a grant of an earlier life is taken for a later one with its number."""

    def find(self: GrantTable, grant: GrantId, epoch: Epoch) -> Any:
        entry = self._entries.get(grant)
        if entry is None:
            raise grants._stale(grant, "it is unknown or has ended")
        return entry

    yield GrantTable, "_find", find


def _double_free() -> Iterator[Patch]:
    """A block is allocated again while its first owner still holds it."""
    allocate = BlockTable.allocate
    previous: WeakKeyDictionary[BlockTable, list[BlockId]] = WeakKeyDictionary()

    def allocate_twice(self: BlockTable, owner: OwnerId, hold: Hold, count: int, num_spare: int) -> list[BlockId]:
        blocks = allocate(self, owner, hold, count, num_spare)
        held = [block for block in previous.pop(self, ()) if self.slots[block].holders and block not in blocks + hold.blocks]
        previous[self] = list(blocks)
        if held and blocks:
            self.share(held[:1], 0, hold.namespace, counts=False)
            self.release(Hold(0.0, 0, blocks[:1], {blocks[0]: 0}, [None], hold.state), 0.0)
            blocks[0] = held[0]
        return blocks

    yield BlockTable, "allocate", allocate_twice
    yield BlockPool, "check_invariants", lambda self: None  # which would say so at once


def _credit_not_returned() -> Iterator[Patch]:
    """What a batch took of the bytes that may be on their way is not given back."""
    yield Credit, "give", lambda self, nbytes: None


def _credit_not_asked_for() -> Iterator[Patch]:
    """A link sends whatever it has, however much is on its way."""

    def take(self: Credit, nbytes: int, room: Callable[[], None], *, first: bool = False) -> bool:
        self._used += nbytes
        return True

    yield Credit, "take", take


def _completion_counted_twice() -> Iterator[Patch]:
    """Pages whose arrival is told twice count twice, in place of others that are still missing."""
    arrived = GrantTable.arrived
    claim = Arrivals.add_pages

    def claimed(self: Arrivals, span: PagesReady, nbytes: int, source: Any) -> None:
        writer = self._get_writer(source)
        try:
            claim(self, span, nbytes, source)
        except ProtocolError:
            self.num_missing -= span.layers * span.tokens * len(writer.shard.heads)
        self.num_missing = max(0, self.num_missing)

    def told(self: GrantTable, grant: GrantId, epoch: Epoch, *arguments: Any) -> tuple[grants.Command, ...]:
        """Once all seem to be in, what comes is not looked at."""
        entry = self._entries.get(grant)
        return arrived(self, grant, epoch, *arguments) if entry is None or entry.state is GrantState.GRANTED else ()

    yield Arrivals, "add_pages", claimed
    yield GrantTable, "arrived", told
    yield Arrivals, "check_invariants", lambda self: None  # which would say so at once
    yield arrivals, "checked_blocks", lambda layout, grant: range(0)  # as with --verify=off: they differ where pages are missing


def _fifo_expiry() -> Iterator[Patch]:
    """Deadlines are looked at in the order in which grants were given, so that one hides those behind it."""

    def first(table: GrantTable) -> grants._Entry | None:
        return next((entry for entry in table._entries.values() if entry.state is not GrantState.REVOKING), None)

    def expire(self: GrantTable, now: float) -> tuple[grants.Command, ...]:
        commands: tuple[grants.Command, ...] = ()
        while (entry := first(self)) is not None and entry.deadline <= now:
            commands += self._end(entry, grants.GrantEvent.REVOKED, grants._expired(entry.grant))
        return commands

    def next_deadline(self: GrantTable) -> float | None:
        entry = first(self)
        return entry.deadline if entry is not None else None

    yield GrantTable, "expire", expire
    yield GrantTable, "next_deadline", next_deadline
    yield Deadlines, "first", lambda self: next(iter(self._deadlines.items()), None)  # those of their blocks in the pool too


def _lease_too_short() -> Iterator[Patch]:
    """The blocks that a draining node hands over are let go while they are still read."""
    lease = Holds.lease

    def lease_briefly(self: Holds, owner: OwnerId, keys: Any, seconds: float, *rest: Any, **named: Any) -> Any:
        return lease(self, owner, keys, 0.01 if owner.endswith("/source") else seconds, *rest, **named)

    yield Holds, "lease", lease_briefly
    yield OutgoingTransfers, "owners", lambda self: ()  # else what is read goes into quarantine, and no harm is done


def _fingerprint_not_checked() -> Iterator[Patch]:
    """Workers of two models serve together."""
    for module in (instances, plan):
        yield module, "find_handoff_differences", lambda ours, theirs: []


def _layout_not_checked() -> Iterator[Patch]:
    """Workers whose caches are of two types serve together."""
    for module in (instances, plan):
        yield module, "differences", lambda ours, theirs: []
    yield plan, "_common_to", lru_cache(plan._common_to.__wrapped__)  # it remembers whom it has let pass


def _decoded_before_complete() -> Iterator[Patch]:
    """The decode side gets its blocks when it asks while pages are missing."""
    plain = Store.adopt

    def adopt(self: Store, grant: GrantId, epoch: Epoch) -> tuple[BlockId, ...] | None:
        entry = self._grants._entries.get(grant)
        if entry is not None and entry.state is GrantState.GRANTED and entry.arrivals.has_pages:
            return self._pool.blocks_of(entry.owner)  # whose release takes the grant back
        return plain(self, grant, epoch)

    yield Store, "adopt", adopt


def _retried_after_a_token() -> Iterator[Patch]:
    """A request is begun anew although its client has seen a token."""
    plain = Attempts._may_retry

    def may_retry(self: Attempts, event: Any, now: float) -> bool:
        self._has_token = False
        self._seen = None
        return plain(self, event, now)

    yield Attempts, "_may_retry", may_retry


def _namespace_not_in_keys() -> Iterator[Patch]:
    """One tenant's blocks are found by another."""

    def keys(namespace: Namespace, *arguments: Any) -> Any:
        return block_keys(Namespace(""), *arguments)

    yield "kvferry.router.backends.reference.request", "block_keys", keys
    yield "tests.sim.engine", "block_keys", keys


def _grant_not_taken_back() -> Iterator[Patch]:
    """A grant is open to its writer for ever, and has its blocks as long."""
    yield Store, "expire", lambda self, read=(): None


def _checksums_not_compared() -> Iterator[Patch]:
    """Pages count as those that were sent, whatever they have become on the way."""
    plain = arrivals.Arrivals.verify
    yield arrivals.Arrivals, "verify", lambda self, _, source: plain(self, self._get_writer(source).checksums, source)


def _blocks_for_who_let_go() -> Iterator[Patch]:
    """A request that was given up while a neighbour was read gets its blocks all the same, and nobody lets go of them."""
    plain = Restorer.acquire

    async def acquire(self: Restorer, request: Acquire) -> Acquired:
        return await shield(plain(self, request))  # though the call is cancelled

    yield Restorer, "acquire", acquire
    yield Restorer, "give_up", lambda self, owner: None
    yield Restorer, "worker_left", lambda self: None


class Planted(NamedTuple):
    """``violation``: what the simulation must say of it, a regular expression."""

    patches: Callable[[], Iterator[Patch]]
    violation: str


_OVERDUE = "holds blocks of .* after its deadline"
_WRONG_CELLS = "attends to wrong cells"
_WRITTEN_UNHELD = "writes to blocks .* which it does not hold"
_READ_UNHELD = "is read from blocks .* which it does not hold"

PLANTED = {
    patches.__name__.strip("_"): Planted(patches, violation)
    for patches, violation in (
        (_reuse_without_quiescence, _WRITTEN_UNHELD),
        (_source_freed_while_read, _READ_UNHELD),
        (_epoch_not_compared, "which was never given, changed another"),
        (_double_free, _WRONG_CELLS),
        (_credit_not_returned, "bytes on their way left at the end"),
        (_credit_not_asked_for, "bytes are on their way"),
        (_completion_counted_twice, _WRONG_CELLS),
        (_fifo_expiry, _OVERDUE),
        (_lease_too_short, _READ_UNHELD),
        (_fingerprint_not_checked, _WRONG_CELLS),
        (_layout_not_checked, _WRONG_CELLS),
        (_decoded_before_complete, _WRONG_CELLS),
        (_retried_after_a_token, "got wrong tokens"),
        (_namespace_not_in_keys, "tokens of another namespace stored"),
        (_grant_not_taken_back, _OVERDUE),
        (_checksums_not_compared, _WRONG_CELLS),
        (_blocks_for_who_let_go, "every block is free; .*/prefill'"),
    )
}


@contextmanager
def planted(name: str) -> Iterator[None]:
    """With this fault in the product."""
    with ExitStack() as stack:
        for target, attribute, replacement in PLANTED[name].patches():
            if isinstance(target, str):
                stack.enter_context(mock.patch(f"{target}.{attribute}", replacement))
            else:
                stack.enter_context(mock.patch.object(target, attribute, replacement))
        yield
