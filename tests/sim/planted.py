"""Faults planted into the product on purpose: the simulation is worth what it finds of them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple
from unittest import mock

from kvferry.keys import Namespace, block_keys
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.pools.holds import Holds
from kvferry.kvstore.daemon.transfers.outgoing import OutgoingTransfers
from kvferry.kvstore.pool import BlockPool
from kvferry.router.backends.reference.request import ReferenceRequest
from kvferry.router.fleet import instances
from kvferry.transfer import plan
from kvferry.transfer.grants import arrivals
from kvferry.transfer.send.credit import Credit
from kvferry.types import OwnerId
from kvferry.workers.client.handoff.paged_cache import OutgoingHandoff
from kvferry.workers.handoff import receiver
from kvferry.workers.handoff.receiver import Receiver
from kvferry.workers.reference import store as prefix_store
from kvferry.workers.reference.instance import Instance
from kvferry.workers.reference.scheduler import Scheduler, Sequence
from kvferry.workers.session.holds import Hold

Patch = tuple[object, str, object]


def _reuse_without_quiescence() -> Iterator[Patch]:
    """Blocks of a grant that failed are free at once, whatever may still land in them."""
    yield BlockPool, "quarantine", BlockPool.release
    yield BlockPool, "release_quarantine", lambda self, owner: None


def _source_freed_while_read() -> Iterator[Patch]:
    """A prefill frees its blocks while its hand-off still reads them."""
    yield OutgoingHandoff, "__await__", lambda self: asyncio.sleep(0).__await__()
    yield OutgoingHandoff, "abort", lambda self: None


def _preempted_kv_counts() -> Iterator[Patch]:
    """A preempted sequence goes on in other blocks without computing its KV again."""
    release = Scheduler._release

    def release_but_keep_kv(self: Scheduler, sequence: Sequence) -> None:
        num_computed = sequence.num_computed
        release(self, sequence)
        sequence.num_computed = num_computed

    yield Scheduler, "_release", release_but_keep_kv


def _double_free() -> Iterator[Patch]:
    """The engine frees a sequence's first block twice, so that two later sequences get it."""
    release = Scheduler._release

    def release_twice(self: Scheduler, sequence: Sequence) -> None:
        self._free.append(sequence.blocks[0])
        release(self, sequence)

    yield Scheduler, "_release", release_twice


def _credit_not_returned() -> Iterator[Patch]:
    """What a batch took of the bytes that may be on their way is not given back."""
    yield Credit, "give", lambda self, nbytes: None


def _credit_not_asked_for() -> Iterator[Patch]:
    """A link sends whatever it has, however much is on its way."""

    def take(self: Credit, nbytes: int, room: Callable[[], None], *, first: bool = False) -> bool:
        self._used += nbytes
        return True

    yield Credit, "take", take


def _lease_too_short() -> Iterator[Patch]:
    """The blocks that a peer copies from a store are let go while they are still read."""
    lease = Holds.lease

    def lease_briefly(self: Holds, owner: OwnerId, keys: Any, seconds: float, *rest: Any, **named: Any) -> Any:
        return lease(self, owner, keys, 0.01 if owner.endswith("/source") else seconds, *rest, **named)

    yield Holds, "lease", lease_briefly
    yield OutgoingTransfers, "owners", lambda self: ()  # else what is read goes into quarantine, and no harm is done


def _fingerprint_not_checked() -> Iterator[Patch]:
    """Workers of two models serve together."""
    for module in (instances, plan):
        yield module, "find_handoff_differences", lambda ours, theirs: []


def _decoded_before_complete() -> Iterator[Patch]:
    """A receive succeeds before its KV has been copied from the staging pool into the cache."""
    upload = Receiver._upload

    def upload_without_waiting(self: Receiver, *arguments: Any) -> None:
        with mock.patch.object(receiver, "when_copied", lambda _, on_end: on_end(None)):
            upload(self, *arguments)

    yield Receiver, "_upload", upload_without_waiting


def _retried_after_a_token() -> Iterator[Patch]:
    """After a failover, a request begins anew although its client has seen a token."""
    yield ReferenceRequest, "list_output", lambda self: []


def _namespace_not_in_keys() -> Iterator[Patch]:
    """One tenant's blocks are found by another."""
    yield prefix_store, "block_keys", lambda _, *arguments: block_keys(Namespace(""), *arguments)


def _nothing_stored() -> Iterator[Patch]:
    """Every answer is right, but is computed from the start."""
    yield prefix_store.PrefixStore, "save", lambda *_: asyncio.sleep(0)


def _no_handoff() -> Iterator[Patch]:
    """Every answer is right, but the decode instance computes the prompt itself."""
    yield Instance, "prefill", lambda *_: asyncio.sleep(0)
    yield Instance, "_receive", Instance._load


def _lease_never_ends() -> Iterator[Patch]:
    """The blocks that a peer has copied are not released, and their lease does not expire."""
    release = Store.release
    yield Store, "release", lambda self, owner, **named: None if owner.endswith("/source") else release(self, owner, **named)
    yield Store, "expire", lambda self, read=(): None


def _store_hold_not_released() -> Iterator[Patch]:
    """A worker keeps the stored blocks that it has read."""
    yield Hold, "__exit__", lambda *_: None


def _checksums_not_compared() -> Iterator[Patch]:
    """Pages count as those that were sent, whatever they have become on the way."""
    plain = arrivals.Arrivals.verify
    yield arrivals.Arrivals, "verify", lambda self, _, source: plain(self, self._get_writer(source).checksums, source)


def _aborted_sequence_keeps_blocks() -> Iterator[Patch]:
    """A request that is aborted before its first step is never removed from the engine."""
    remove = Scheduler.remove
    yield Scheduler, "remove", lambda self, sequence: remove(self, sequence) if sequence.num_computed else None


class Planted(NamedTuple):
    """``violation`` matches what the simulation must report. ``faults`` are those that expose it, as for ``--faults``."""

    patches: Callable[[], Iterator[Patch]]
    violation: str
    faults: str


_OVERDUE = "holds blocks of .* after its deadline"
_WRONG_CELLS = "attends to wrong cells"
_WRITTEN_UNHELD = "writes to blocks .* which it does not hold"
_READ_UNHELD = "is read from blocks .* which it does not hold"

PLANTED = {
    patches.__name__.strip("_"): Planted(patches, violation, faults)
    for patches, violation, faults in (
        (_reuse_without_quiescence, _WRITTEN_UNHELD, "stall=0.3 resets=3 bursts=1"),
        (_source_freed_while_read, _WRONG_CELLS, "late=0.3 bursts=1"),
        (_preempted_kv_counts, _WRONG_CELLS, "bursts=1"),
        (_double_free, _WRONG_CELLS, "bursts=1"),
        (_credit_not_returned, "has bytes on their way", ""),
        (_credit_not_asked_for, "bytes are on their way", "late=0.3 bursts=1"),
        (_lease_too_short, _READ_UNHELD, "late=0.3 drains=1"),
        (_fingerprint_not_checked, _WRONG_CELLS, ""),
        (_decoded_before_complete, _WRONG_CELLS, "bursts=1"),
        (_retried_after_a_token, "got wrong tokens", "resets=3"),
        (_namespace_not_in_keys, "tokens of another namespace stored", "bursts=1"),
        (_nothing_stored, "never gets a hit", ""),
        (_no_handoff, "had no hand-off", ""),
        (_lease_never_ends, _OVERDUE, "bursts=1"),
        (_store_hold_not_released, "nothing is held; .*has blocks", ""),
        (_checksums_not_compared, _WRONG_CELLS, "corrupt=0.1 bursts=1"),
        (_aborted_sequence_keeps_blocks, "nothing is held; .*has sequences", "resets=3"),
    )
}


@contextmanager
def planted(name: str) -> Iterator[None]:
    """With this fault in the product."""
    with ExitStack() as stack:
        for target, attribute, replacement in PLANTED[name].patches():
            stack.enter_context(mock.patch.object(target, attribute, replacement))
        yield
