"""The data ports of simulated daemons: writes that take their time, between memories that are really written.

A write is *sent*, then *lands* in two halves. By TCP its bytes leave the sender when it is sent and land even where the sender
has given it up since; on one machine the target copies from the sender's memory while it lands, and what was given up meanwhile
does not count. Bytes that change on their way over TCP land, but fail their digest. That is what ``transfer/native`` does, and
this stands in for it. A port can compare whatever a write touches with who holds it (invariants I1 and I5).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from itertools import pairwise
from random import Random
from typing import Any, ClassVar

import numpy as np
import numpy.typing as npt
import xxhash

from kvferry.common.waiting import move_on_after
from kvferry.errors import KvferryError, PeerUnavailableError, Stage, Where
from kvferry.handoff import DataEndpoint, Grant, PagesReady
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.layout import Axis, Layout
from kvferry.native.status import Status
from kvferry.node import RailUse
from kvferry.transfer import native
from kvferry.transfer.integrity.checksummer import ChecksumCallback
from kvferry.transfer.integrity.checksums import checksummed
from kvferry.transfer.plan import Blocks, require_compatible, require_same_fingerprint
from kvferry.transfer.protocol.wire import HEAD_BYTES, Checksums, Fail, Identity, decode, decode_head
from kvferry.transfer.send.link import Link
from kvferry.transfer.transport import Batch, Completion, Offsets, TrafficClass
from kvferry.types import Epoch, GrantId, NodeAddress, Path, RequestId
from tests.fakes.transport import one_by_one
from tests.sim.control_net import TICK
from tests.sim.faults import Faults
from tests.sim.loop import Life, Process, SimLoop

Bytes = npt.NDArray[np.uint8]

MOST_BYTES_ON_WAY = 300
MOST_BYTES_OF_LINK = 200
"""of one daemon, and of the hand-offs over one link; and one frame beyond. Bounds that the few pages here come to."""

_MOST_WRITES = 16
_STALLED_SECONDS = 0.5
_UNACKED_SECONDS = 10.0


class Violation(AssertionError):  # noqa: N818 - it is what was found, not an error of ours
    """An invariant does not hold. All are kept in ``found``: code under test may catch what is raised in it."""

    found: ClassVar[list[str]] = []

    def __init__(self, what: str) -> None:
        super().__init__(what)
        self.found.append(what)


@dataclass(eq=False)
class _Window:
    epoch: Epoch
    open: npt.NDArray[np.bool_]
    closed: bool = False
    landing: list[_Write] = field(default_factory=list)
    writers: list[SimLink] = field(default_factory=list)


@dataclass(eq=False)
class _Write:
    """``payload``: the bytes of each extent, once they have left the sender. ``digest``: theirs, if the way has changed them."""

    link: SimLink
    batch: Batch
    since: float
    payload: list[Bytes] | None = None
    digest: bytes | None = None
    given_up: bool = False
    ended: bool = False
    broken: bool = False

    @cached_property
    def nbytes(self) -> int:
        return int(self.batch.lengths.sum())


class DataPort:
    """Where one daemon's life takes pages, and what it sends them from. It is the ``Windows`` of its store."""

    def __init__(self, net: DataNet, process: Process, identity: Identity, memory: Bytes) -> None:
        self.process = process
        self.identity = identity
        self.memory = memory
        self.store: Store | None = None
        self.links: list[SimLink] = []
        self.requests: dict[tuple[GrantId, Epoch], RequestId] = {}
        self.expected: set[int] = set()
        self._net = net
        self._windows: dict[int, _Window] = {}
        self._told = 0.0
        process.at_end(self.close)

    def close(self) -> None:
        """All connections end; nothing lands any more."""
        for link in list(self.links):
            link.close()

    def expect_window(self, window: int, is_expected: bool) -> None:
        if is_expected:
            self.expected.add(window)
        else:
            self.expected.discard(window)

    def open_window(self, window: int, epoch: int, region: int, offsets: Offsets, lengths: Offsets) -> None:
        allowed = np.zeros(len(self.memory), dtype=np.bool_)
        for offset, length in zip(offsets.tolist(), lengths.tolist(), strict=True):
            allowed[offset : offset + length] = True
        self._windows[window] = _Window(Epoch(epoch), allowed)

    def rails(self) -> tuple[RailUse, ...]:
        return ()

    def count_refused(self) -> None:
        """Nobody counts here."""

    def close_window(self, window: int) -> bool:
        found = self._windows[window]
        found.closed = True
        if not found.landing:
            del self._windows[window]
            return True
        self._net.loop.call_later(_STALLED_SECONDS, self._give_up_stalled, found, context=self.process.context.copy())
        return False

    def refusal(self, batch: Batch) -> Status:
        """Why a write may not land; OK where it may."""
        window = self._windows.get(batch.scope.grant) if batch.scope else None
        if window is None or window.closed or batch.scope is None or window.epoch != batch.scope.epoch:
            return Status.STALE_WINDOW
        rows = zip(batch.remote_offsets.tolist(), batch.lengths.tolist(), strict=True)
        return Status.OK if all(window.open[at : at + length].all() for at, length in rows) else Status.OUTSIDE_WINDOW

    def begin(self, write: _Write) -> None:
        assert write.batch.scope is not None
        window = self._windows[write.batch.scope.grant]
        window.landing.append(write)
        if write.link not in window.writers:
            window.writers.append(write.link)

    def end(self, write: _Write, *, whole: bool) -> None:
        """A write has landed, or will not go on."""
        scope = write.batch.scope
        assert scope is not None
        window = self._windows.get(scope.grant)
        if window is None or write not in window.landing:
            return
        window.landing.remove(write)
        store = self.store
        assert store is not None
        if whole:
            span = PagesReady(*np.frombuffer(write.batch.tag, "<u4").tolist())
            source = self._find_other_shard(write.link)
            if write.link.path is Path.TCP:
                where = Where(Stage.HANDOFF, str(write.link.source.identity.address), Path.TCP)
                self._tell(store.vouched, scope.grant, scope.epoch, None, where, source)
            self._tell(store.arrived, scope.grant, scope.epoch, span, write.nbytes, source)
        if window.closed and not window.landing:
            del self._windows[scope.grant]
            self._tell(store.quiet, scope.grant, scope.epoch)

    def lost(self, link: SimLink) -> None:
        """A connection is gone: so is the writer of every window that it has written to."""
        assert self.store is not None
        error = PeerUnavailableError(
            "the connection of the writer ended",
            where=Where(Stage.HANDOFF, str(link.source.identity.address)),
            why="its process or the way to it is gone",
        )
        for grant, window in list(self._windows.items()):
            for write in [write for write in window.landing if write.link is link]:
                write.broken = True
                self.end(write, whole=False)
            if link in window.writers:
                self._tell(self.store.peer_failed, GrantId(grant), window.epoch, error)

    def note(self, link: SimLink, data: bytes) -> None:
        frame = decode(decode_head(data[:HEAD_BYTES])[0], data[HEAD_BYTES:])
        assert self.store is not None
        if isinstance(frame, Checksums):
            where = Where(Stage.HANDOFF, str(link.source.identity.address))
            self._tell(self.store.vouched, frame.grant, frame.epoch, frame.values, where, self._find_other_shard(link))
            return
        assert isinstance(frame, Fail)
        self._tell(self.store.peer_failed, frame.grant, frame.epoch, frame.error)

    def require_held(self, write: _Write) -> None:
        """A subclass checks that the writer may change these blocks (I1, I5)."""

    def require_held_to_read(self, write: _Write) -> None:
        """A subclass checks that the blocks which a write is read from have no other use."""

    def find_blocks(self, offsets: Offsets, write: _Write) -> set[int]:
        """Return the blocks of this port that a write's extents at ``offsets`` touch."""
        layout = self.identity.layout
        stride = layout.strides[Axis.BLOCK]
        blocks: set[int] = set()
        for start, size in zip(offsets.tolist(), write.batch.lengths.tolist(), strict=True):
            blocks.update(index % layout.blocks for index in range(start // stride, -(-(start + size) // stride)))
        return blocks

    def _find_other_shard(self, link: SimLink) -> Layout | None:
        """Return the writer's layout if it has other layers or heads than this port."""
        layout = link.source.identity.layout
        return None if layout.shard == self.identity.layout.shard else layout

    def _give_up_stalled(self, window: _Window) -> None:
        for write in list(window.landing):
            write.link.cut()

    def _tell(self, told: Callable[..., None], *arguments: Any) -> None:
        """One thread tells the store, in the order in which things happened."""
        self._told = max(self._told + TICK, self._net.loop.time()) + self._net.chance.random() * 1e-4
        self._net.loop.call_at(self._told, told, *arguments, context=self.process.context.copy())


class ClosingPort(DataPort):
    """A port that can close while its process lives, as when another worker attaches to its pool."""

    def close(self) -> None:
        for window in self._windows.values():
            window.closed = True
            for write in window.landing:
                write.broken = True
        super().close()
        for port in self._net.ports.values():
            for link in [link for link in port.links if link.target is self]:
                link.cut()


class SimLink:
    """The sender's end of a connection: a ``TransportLink``. ``signal`` is set when :meth:`poll` has something."""

    detail = ""
    error: KvferryError | None = None

    def __init__(self, net: DataNet, path: Path, source: DataPort, target: DataPort) -> None:
        self.signal = asyncio.Event()
        self.source = source
        self.target = target
        self.ended = False
        self._net = net
        self.path = path
        self._under_way: dict[int, _Write] = {}
        self._done: list[Completion] = []
        self._last_arrival = 0.0
        self._broken = False
        self._refused = 0  # the batch that was offered last and not taken
        source.links.append(self)
        target.process.at_end(lambda: net.later(source.process, self._lose))

    def submit(self, *batches: Batch) -> int:
        faults = self._net.faults
        chance = self._net.chance
        most = min(len(batches), _MOST_WRITES - len(self._under_way))
        if most and chance.random() < faults.full:
            most = chance.randint(0, most)
        for batch in batches[:most]:
            write = _Write(self, one_by_one(batch), self._net.loop.time())
            if self.ended:
                self._complete(write, Status.PEER_LOST)
            elif _overlap(write.batch):
                raise Violation("a write names a byte twice")
            else:
                self._under_way[batch.id] = write
                if batch.id != self._refused:  # which was counted when it was offered first
                    self._require_bounded(write)
                self._send(write)
        if most < len(batches):
            self._refused = batches[most].id
        return most

    def poll(self, seconds: float) -> list[Completion]:
        done = self._done
        self._done = []
        return done

    def cancel(self, batch: int) -> None:
        write = self._under_way.get(batch)
        if write is not None:
            write.given_up = True
            self._complete(write, Status.CANCELLED)

    def note(self, data: bytes) -> bool:
        if self._net.chance.random() < self._net.faults.full:
            return False
        if not self.ended:
            self._last_arrival = max(self._last_arrival + TICK, self._net.loop.time() + self._net.latency())
            self._net.at(self._last_arrival, self.target.process, self._hear, data)
        return True

    def wake(self) -> None:
        self.signal.set()

    def end(self) -> None:
        self._lose()
        self.close()

    def cut(self) -> None:
        """The connection breaks; both ends hear of it."""
        self.close()
        self._net.later(self.source.process, self._lose)

    def close(self) -> None:
        """The source's end is closed, and the target hears of it."""
        if not self._broken:
            self._broken = True
            if self in self.source.links:
                self.source.links.remove(self)
            self._net.later(self.target.process, self.target.lost, self)

    def _require_bounded(self, write: _Write) -> None:
        """What is on its way is no more than may be, and one write of each link (I9)."""
        ours = [each.nbytes for each in self._under_way.values() if each.batch.traffic is TrafficClass.HANDOFF]
        before = sum(each.nbytes for link in self.source.links for each in link._under_way.values()) - write.nbytes
        too_many = len(self._under_way) > 1 and before >= MOST_BYTES_ON_WAY
        if too_many or sum(ours) >= MOST_BYTES_OF_LINK + max(ours, default=0):
            raise Violation(f"{before + write.nbytes} bytes are on their way from {self.source.process.name}, which is too many")

    def _hear(self, data: bytes) -> None:
        if not self._broken:
            self.target.note(self, data)

    def _lose(self) -> None:
        if not self.ended:
            self.ended = True
            for write in list(self._under_way.values()):
                write.given_up = True
                self._complete(write, Status.PEER_LOST)
            self.signal.set()

    def _send(self, write: _Write) -> None:
        net = self._net
        arrival = net.loop.time() + net.latency()
        if net.chance.random() < net.faults.late:
            arrival += net.chance.random() * 2.0
        if net.chance.random() >= net.faults.reorder:
            arrival = self._last_arrival = max(self._last_arrival + TICK, arrival)
        leaves = net.loop.time() + (arrival - net.loop.time()) * net.chance.random()
        if self.path is Path.TCP:
            net.at(leaves, self.source.process, self._leave, write)
        if net.chance.random() < net.faults.cut:
            net.at(leaves, None, self.cut)
        net.at(arrival, self.target.process, self._land, write)

    def _leave(self, write: _Write) -> None:
        """The sender's kernel has the bytes."""
        if not write.given_up:
            write.payload = self._read(write)
            if self._net.draw_damage():
                write.digest = xxhash.xxh3_64_digest(b"".join(part.data for part in write.payload))
                flip_bit(self._net.chance.choice(write.payload), self._net.chance)

    def is_intact(self, write: _Write) -> bool:
        assert write.payload is not None
        return xxhash.xxh3_64_digest(b"".join(part.data for part in write.payload)) == write.digest

    def _read(self, write: _Write) -> list[Bytes]:
        if not write.given_up:
            self.source.require_held_to_read(write)
        memory = self.source.memory
        rows = zip(write.batch.local_offsets.tolist(), write.batch.lengths.tolist(), strict=True)
        return [memory[at : at + length].copy() for at, length in rows]

    def _land(self, write: _Write) -> None:
        """The first half."""
        net = self._net
        if self._broken or (write.payload is None and write.given_up):
            return
        if self._is_apart() or (self.path is Path.TCP and write.payload is None):  # its sender may stand still
            self._again(self.target.process, self._land, write)
            return
        if write.batch.scope and write.batch.scope.grant in self.target.expected:
            self._again(self.target.process, self._land, write)
            return
        status = self.target.refusal(write.batch)
        if status is not Status.OK:
            self._answer(write, status)
            return
        self.target.begin(write)
        self._place(write, 0)
        seconds = net.chance.random() * 1e-3
        if net.chance.random() < net.faults.stall:
            seconds = net.chance.random() * 3.0
        net.at(net.loop.time() + seconds, self.target.process, self._landed, write)

    def _landed(self, write: _Write) -> None:
        """The second half."""
        if write.broken:
            return
        self._place(write, 1)
        if write.digest is not None and not self.is_intact(write):
            self.target.end(write, whole=False)
            self._answer(write, Status.DAMAGED)
            return
        counts = write.payload is not None or not write.given_up
        if self._net.chance.random() < self._net.faults.duplicate and counts:
            self._repeat(write)
        if self._net.chance.random() < self._net.faults.corrupt:
            which = self._net.chance.randrange(len(write.batch.lengths))
            at = int(write.batch.remote_offsets[which]) + self._net.chance.randrange(int(write.batch.lengths[which]))
            self.target.memory[at] ^= self._net.chance.randrange(1, 256)
        self.target.end(write, whole=counts)
        if not write.given_up:
            self._answer(write, Status.OK)

    def _repeat(self, write: _Write) -> None:
        """The network has kept what has just landed, and brings it once more: soon, or when its window is long closed."""
        rows = zip(write.batch.remote_offsets.tolist(), write.batch.lengths.tolist(), strict=True)
        landed = [self.target.memory[at : at + length].copy() for at, length in rows]
        now = self._net.loop.time()
        chance = self._net.chance
        again = _Write(self, write.batch, now, landed, given_up=True, ended=True)  # its sender has its answer, and gets no other
        self._net.at(now + chance.random() * chance.choice((0.002, 0.05, 2.0)), self.target.process, self._land, again)

    def _answer(self, write: _Write, status: Status) -> None:
        if self._is_apart():
            self._again(self.target.process, self._answer, write, status)
        else:
            self._net.later(self.source.process, self._complete, write, status)

    def _is_apart(self) -> bool:
        ends = (self.source.process, self.target.process)
        return self._net.parted(*ends) or self._net.parted(*reversed(ends))

    def _again(self, process: Process, callback: Callable[..., None], write: _Write, *arguments: Any) -> None:
        """The kernel tries again, until it gives the connection up."""
        if self._net.loop.time() - write.since > _UNACKED_SECONDS:
            self.cut()
        elif not self._broken:
            self._net.at(self._net.loop.time() + 0.1, process, callback, write, *arguments)

    def _place(self, write: _Write, half: int) -> None:
        self.target.require_held(write)
        payload = write.payload or self._read(write)
        memory = self.target.memory
        for place, (at, data) in enumerate(zip(write.batch.remote_offsets.tolist(), payload, strict=True)):
            if place % 2 == half:
                memory[at : at + len(data)] = data

    def _complete(self, write: _Write, status: Status) -> None:
        if not write.ended:
            write.ended = True
            self._under_way.pop(write.batch.id, None)
            nbytes = int(write.batch.lengths.sum()) if status is Status.OK else 0
            self._done.append(Completion(write.batch.id, status, nbytes, self._net.loop.time() - write.since))
            self.signal.set()


class SimTransport:
    """``path`` from one port to others."""

    def __init__(self, net: DataNet, path: Path, port: DataPort) -> None:
        self.path = path
        self._net = net
        self._port = port

    def register(self, memory: Bytes, fd: int | None = None) -> int:
        raise NotImplementedError("a port has one region, its memory")

    def deregister(self, region: int, seconds: float) -> bool:
        raise NotImplementedError("a port has one region, its memory")

    def connect(self, endpoint: DataEndpoint, target: NodeAddress, seconds: float) -> SimLink:
        where = Where(Stage.CONNECT, str(target), self.path)
        port = self._net.ports.get(endpoint.tcp)
        if port is None or port.process.life is not Life.RUNNING or self._net.parted(self._port.process, port.process):
            refused = ConnectionRefusedError("simulated")
            raise PeerUnavailableError("the peer cannot be reached", where=where, why=str(refused)) from refused
        if port.identity.address != target:
            why = f"{port.identity.address} answers"
            raise PeerUnavailableError("the peer is not the one that gave the ticket", where=where, why=why)
        require_compatible(self._port.identity.layout, port.identity.layout, str(target))
        require_same_fingerprint(self._port.identity.fingerprint, port.identity.fingerprint, str(target))
        return SimLink(self._net, self.path, self._port, port)

    def close(self) -> None:
        self._port.close()


class DataNet:
    """``ports`` by their TCP address: always that of the latest life. ``latency`` and ``parted`` are the control network's."""

    def __init__(
        self,
        loop: SimLoop,
        chance: Random,
        faults: Faults,
        latency: Callable[[], float],
        parted: Callable[[Process, Process], bool],
        at: Callable[..., None],
    ) -> None:
        self.loop = loop
        self.chance = chance
        self.faults = faults
        self.latency = latency
        self.parted = parted
        self.at = at
        self.ports: dict[str, DataPort] = {}
        self.draw_damage: Callable[[], bool] = lambda: False

    def later(self, process: Process | None, callback: Callable[..., object], *arguments: Any) -> None:
        self.at(self.loop.time() + self.latency(), process, callback, *arguments)


class Checks:
    """A checksummer whose thread takes as long as a message."""

    def __init__(self, net: DataNet, process: Process, layout: Layout, memory: Bytes) -> None:
        self._net = net
        self._process = process
        self._layout = layout
        self._memory = memory

    def start(self, blocks: Blocks, target: Layout, grant: Grant, told: ChecksumCallback) -> None:
        def compute() -> None:
            told(native.checksums(self._memory, *checksummed(self._layout, blocks, target, grant)))

        self._net.later(self._process, compute)

    def close(self) -> None:
        """What is being read is of no consequence."""


def run_link(process: Process, link: Link) -> None:
    """Stand in for the link's thread."""
    carrier = link.carrier
    assert isinstance(carrier, SimLink)

    async def turn() -> None:
        while not link.ended:
            carrier.signal.clear()
            link.turn(0.0)
            for handoff in link._handoffs:
                handoff.session.check_invariants()
            async with move_on_after(link.patience()):
                await carrier.signal.wait()

    _ = process.start(turn())


def flip_bit(data: Bytes | bytearray, chance: Random) -> None:
    data[chance.randrange(len(data))] ^= 1 << chance.randrange(8)


def _overlap(batch: Batch) -> bool:
    rows = sorted(zip(batch.remote_offsets.tolist(), batch.lengths.tolist(), strict=True))
    return any(one + length > other for (one, length), (other, _) in pairwise(rows))
