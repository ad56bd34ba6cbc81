"""Single-threaded, in-memory transport with fault injection, for simulation.

Data moves only in :meth:`FakeLink.poll`. Results are deterministic for a given clock and random generator.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from random import Random
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from kvferry.clock import Clock
from kvferry.errors import KvferryError, PeerUnavailableError, Stage, Where
from kvferry.handoff import DataEndpoint
from kvferry.native.status import Status
from kvferry.transfer.transport import Batch, Completion, Offsets, Scope
from kvferry.types import Epoch, GrantId, NodeAddress, Path

Bytes = npt.NDArray[np.uint8]

_MAX_BATCHES = 1024


@dataclass(frozen=True, slots=True)
class Faults:
    """Probabilities, from 0 to 1, of each injected fault."""

    drop: float = 0.0
    """A batch is lost, and completes only when it is cancelled or reaches its deadline."""
    duplicate: float = 0.0
    """A WRITE is delivered and reported again within ``delay_seconds``, if the peer still permits writes to those bytes."""
    reorder: float = 0.0
    """A batch overtakes those submitted earlier."""
    delay: float = 0.0
    """A batch is delayed by ``delay_seconds`` and blocks the batches behind it."""
    delay_seconds: float = 0.1
    partial_accept: float = 0.0
    """The probability of simulating a full send queue, which rejects a control message or some or all submitted batches."""
    corrupt: float = 0.0
    """One byte of a batch is silently corrupted at the destination."""
    peer_death: float = 0.0
    """The peer dies before a batch is delivered."""


class Arrival(NamedTuple):
    """Record of a WRITE that was fully delivered."""

    scope: Scope
    tag: bytes
    nbytes: int


@dataclass(slots=True)
class _Window:
    epoch: Epoch
    region: int
    open: npt.NDArray[np.bool_]


@dataclass(slots=True)
class FakePeer:
    """A simulated peer that has registered memory, accepts writes only to ranges that it has opened, and logs what arrives.

    Set ``alive`` to False to simulate its death.
    """

    regions: list[Bytes] = field(default_factory=list)
    arrivals: list[Arrival] = field(default_factory=list)
    notes: list[bytes] = field(default_factory=list)
    alive: bool = True
    _windows: dict[GrantId, _Window] = field(default_factory=dict)

    def register(self, memory: Bytes) -> int:
        self.regions.append(memory)
        return len(self.regions) - 1

    def open_window(self, grant: GrantId, epoch: Epoch, region: int, offsets: Offsets, lengths: Offsets) -> None:
        allowed = np.zeros(len(self.regions[region]), dtype=np.bool_)
        for offset, length in zip(offsets.tolist(), lengths.tolist(), strict=True):
            allowed[offset : offset + length] = True
        self._windows[grant] = _Window(epoch, region, allowed)

    def close_window(self, grant: GrantId) -> None:
        """Revoke ``grant``, a sender's permission to write to part of this peer's memory.

        This takes effect at once, because simulated writes are atomic.
        """
        del self._windows[grant]

    def refusal(self, batch: Batch) -> Status:
        """Return OK if this peer permits the writes in ``batch``, or else the status with which it rejects them."""
        if not batch.lengths.any():
            return Status.OK
        if batch.remote_region >= len(self.regions):
            return Status.NOT_REGISTERED
        memory = self.regions[batch.remote_region]
        window = self._windows.get(batch.scope.grant) if batch.scope else None
        if window is None or batch.scope is None or window.epoch != batch.scope.epoch:
            return Status.STALE_WINDOW
        if window.region != batch.remote_region or not _in_bounds(memory, batch.remote_offsets, batch.lengths):
            return Status.OUTSIDE_WINDOW
        extents = zip(batch.remote_offsets.tolist(), batch.lengths.tolist(), strict=True)
        return Status.OK if all(window.open[at : at + length].all() for at, length in extents) else Status.OUTSIDE_WINDOW


class FakeTransport:
    """Simulated transport that connects to ``peers``. ``faults``, ``clock`` and ``random`` may be replaced at any time."""

    path = Path.TCP

    def __init__(self, peers: Mapping[NodeAddress, FakePeer], clock: Clock, random: Random, faults: Faults = Faults()) -> None:
        self.faults = faults
        self.clock = clock
        self.random = random
        self.regions: dict[int, Bytes] = {}
        self._peers = peers
        self._links: list[FakeLink] = []
        self._next_region = 0

    def register(self, memory: Bytes, fd: int | None = None) -> int:
        """Register ``memory`` and return its ID. ``fd`` is ignored: fake peers never initiate transfers."""
        self.regions[self._next_region] = memory
        self._next_region += 1
        return self._next_region - 1

    def deregister(self, region: int, seconds: float) -> bool:
        """Deregister a region, or return False if a batch is using it. Never waits, because only polling makes progress."""
        memory = self.regions.pop(region, None)
        if memory is None:
            return True
        if any(link.uses(region) for link in self._links):
            self.regions[region] = memory
            return False
        return True

    def connect(self, endpoint: DataEndpoint, target: NodeAddress, seconds: float) -> FakeLink:
        peer = self._peers.get(target)
        if peer is None or not peer.alive:
            where = Where(stage=Stage.CONNECT, peer=str(target), path=self.path)
            raise PeerUnavailableError("the peer cannot be reached", where=where, hint="Check that its sidecar is running.")
        link = FakeLink(self, peer)
        self._links.append(link)
        return link

    def close(self) -> None:
        for link in self._links:
            link.end()


@dataclass(slots=True)
class _PendingBatch:
    batch: Batch
    submitted_at: float
    due: float


@dataclass(slots=True, eq=False)
class _DuplicateWrite:
    batch: Batch
    payload: list[Bytes]
    due: float


class FakeLink:
    """Simulated link to a :class:`FakePeer`, created by :meth:`FakeTransport.connect`."""

    def __init__(self, transport: FakeTransport, peer: FakePeer) -> None:
        self._transport = transport
        self._peer = peer
        self._in_flight: deque[_PendingBatch] = deque()
        self._duplicates: list[_DuplicateWrite] = []
        self._done: list[Completion] = []
        self._ended = False

    @property
    def detail(self) -> str:
        return "in memory"

    @property
    def ended(self) -> bool:
        return self._ended or not self._peer.alive

    @property
    def error(self) -> KvferryError | None:
        return None

    def uses(self, region: int) -> bool:
        """Return whether an in-flight batch uses the local ``region``."""
        return any(pending.batch.local_region == region for pending in self._in_flight)

    def submit(self, *batches: Batch) -> int:
        random = self._transport.random
        faults = self._transport.faults
        now = self._transport.clock.now()
        num_accepted = min(len(batches), _MAX_BATCHES - len(self._in_flight))
        if random.random() < faults.partial_accept:
            num_accepted = random.randint(0, num_accepted)
        for batch in map(one_by_one, batches[:num_accepted]):
            status = self._validate_local(batch)
            if status is not Status.OK:
                self._done.append(Completion(batch.id, status, 0, 0.0))
                continue
            latency = faults.delay_seconds if random.random() < faults.delay else 0.0
            pending = _PendingBatch(batch, now, now + latency)
            if random.random() < faults.reorder:
                self._in_flight.appendleft(pending)
            else:
                self._in_flight.append(pending)
        return num_accepted

    def poll(self, seconds: float) -> list[Completion]:
        """Deliver the batches that are due and return completions. ``seconds`` is ignored, and the clock does not advance."""
        now = self._transport.clock.now()
        self._expire(now)
        if not self.ended:
            self._deliver_duplicates(now)
        while self._in_flight and not self.ended and self._in_flight[0].due <= now:
            self._deliver(self._in_flight.popleft(), now)
        if self.ended:
            self._fail_all()
        done = self._done
        self._done = []
        return done

    def cancel(self, batch: int) -> None:
        for pending in [pending for pending in self._in_flight if pending.batch.id == batch]:
            self._in_flight.remove(pending)
            self._complete(pending, Status.CANCELLED, self._transport.clock.now())

    def note(self, data: bytes) -> bool:
        if self._transport.random.random() < self._transport.faults.partial_accept:
            return False
        if not self.ended:
            self._peer.notes.append(data)
        return True

    def wake(self) -> None:
        """Do nothing, because :meth:`poll` never blocks."""

    def end(self) -> None:
        self._ended = True
        self._fail_all()

    def _validate_local(self, batch: Batch) -> Status:
        if self.ended:
            return Status.PEER_LOST
        memory = self._transport.regions.get(batch.local_region)
        if memory is None:
            return Status.NOT_REGISTERED
        if not _in_bounds(memory, batch.local_offsets, batch.lengths):
            return Status.OUT_OF_RANGE
        written = batch.remote_offsets
        return Status.OVERLAP if _overlap(written, batch.lengths) else Status.OK

    def _expire(self, now: float) -> None:
        for pending in [pending for pending in self._in_flight if pending.batch.deadline <= now]:
            self._in_flight.remove(pending)
            self._complete(pending, Status.DEADLINE, now)

    def _deliver(self, pending: _PendingBatch, now: float) -> None:
        random = self._transport.random
        faults = self._transport.faults
        if random.random() < faults.peer_death:
            self._peer.alive = False
            self._complete(pending, Status.PEER_LOST, now)
            return
        if random.random() < faults.drop:
            pending.due = np.inf
            self._in_flight.append(pending)
            return
        batch = pending.batch
        status = self._peer.refusal(batch)
        if status is Status.OK:
            self._copy(batch)
            if random.random() < faults.duplicate and batch.lengths.any():
                self._duplicates.append(
                    _DuplicateWrite(batch, self._snapshot_payload(batch), now + random.random() * faults.delay_seconds)
                )
            if random.random() < faults.corrupt:
                self._corrupt(batch)
            self._record_arrival(batch)
        self._complete(pending, status, now)

    def _record_arrival(self, batch: Batch) -> None:
        if batch.scope is not None:
            self._peer.arrivals.append(Arrival(batch.scope, batch.tag, int(batch.lengths.sum())))

    def _snapshot_payload(self, batch: Batch) -> list[Bytes]:
        """Return a copy of the remote extents that ``batch`` has just written."""
        remote_memory = self._peer.regions[batch.remote_region]
        rows = zip(batch.remote_offsets.tolist(), batch.lengths.tolist(), strict=True)
        return [remote_memory[at : at + length].copy() for at, length in rows]

    def _deliver_duplicates(self, now: float) -> None:
        """Deliver the injected duplicates of earlier writes whose delay has passed. The sender gets no completion for them."""
        for write in [write for write in self._duplicates if write.due <= now]:
            self._duplicates.remove(write)
            batch = write.batch
            if self._peer.refusal(batch) is Status.OK:
                for at, data in zip(batch.remote_offsets.tolist(), write.payload, strict=True):
                    self._peer.regions[batch.remote_region][at : at + len(data)] = data
                self._record_arrival(batch)

    def _copy(self, batch: Batch) -> None:
        if not batch.lengths.any():
            return
        local_memory = self._transport.regions[batch.local_region]
        remote_memory = self._peer.regions[batch.remote_region]
        rows = zip(batch.local_offsets.tolist(), batch.remote_offsets.tolist(), batch.lengths.tolist(), strict=True)
        for local, remote, length in rows:
            remote_memory[remote : remote + length] = local_memory[local : local + length]

    def _corrupt(self, batch: Batch) -> None:
        random = self._transport.random
        non_empty = np.flatnonzero(batch.lengths)
        if not len(non_empty):
            return
        memory = self._peer.regions[batch.remote_region]
        index = random.choice(non_empty.tolist())
        start = int(batch.remote_offsets[index])
        memory[start + random.randrange(int(batch.lengths[index]))] ^= random.randrange(1, 256)

    def _fail_all(self) -> None:
        now = self._transport.clock.now()
        while self._in_flight:
            self._complete(self._in_flight.popleft(), Status.PEER_LOST, now)

    def _complete(self, pending: _PendingBatch, status: Status, now: float) -> None:
        nbytes = int(pending.batch.lengths.sum()) if status is Status.OK else 0
        self._done.append(Completion(pending.batch.id, status, nbytes, now - pending.submitted_at))


def one_by_one(batch: Batch) -> Batch:
    """Return an equivalent batch that lists every extent, instead of repeating a list of extents at several offsets."""
    if batch.local_steps is None or batch.remote_steps is None:
        return batch
    local, remote = (
        np.add.outer(steps, offsets).ravel()
        for steps, offsets in ((batch.local_steps, batch.local_offsets), (batch.remote_steps, batch.remote_offsets))
    )
    lengths = np.tile(batch.lengths.view(np.int64), len(batch.local_steps))
    return batch._replace(local_offsets=local, remote_offsets=remote, lengths=lengths, local_steps=None, remote_steps=None)


def _in_bounds(memory: Bytes, offsets: Offsets, lengths: Offsets) -> bool:
    """Return whether all non-empty extents are within ``memory``."""
    rows = zip(offsets.tolist(), lengths.tolist(), strict=True)
    return all(offset >= 0 and length >= 0 and offset + length <= len(memory) for offset, length in rows if length)


def _overlap(offsets: Offsets, lengths: Offsets) -> bool:
    rows = sorted((offset, length) for offset, length in zip(offsets.tolist(), lengths.tolist(), strict=True) if length)
    return any(one + length > other for (one, length), (other, _) in pairwise(rows))
