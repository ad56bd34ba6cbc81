"""One initiator and one peer of each transport, with one set of hands for both kinds of peer: real ones and the fake's."""

from __future__ import annotations

import functools
import itertools
import os
from collections.abc import Callable
from pathlib import Path as FilePath
from random import Random
from typing import Protocol

import numpy as np
import numpy.typing as npt

from kvferry.clock import ManualClock, SystemClock
from kvferry.handoff import DataEndpoint
from kvferry.native.status import Status
from kvferry.transfer.protocol.wire import HEAD_BYTES, Fail, Identity, decode, decode_head
from kvferry.transfer.regions import Regions
from kvferry.transfer.transport import Batch, Completion, Transport, TransportLink
from kvferry.transfer.transports.shm import ShmTransport
from kvferry.transfer.transports.tcp import TcpOptions, TcpTransport
from kvferry.transfer.transports.verbs import RdmaTransport
from kvferry.types import Epoch, GrantId
from tests.fakes.transport import FakePeer, FakeTransport, Faults
from tests.transfer import devices
from tests.transfer.devices import ADDRESS, PORTS
from tests.transfer.transports.far_end import FarEnd, FarHost, LocalFarEnd, wait_until
from tests.transfer.transports.target_rig import FINGERPRINT, HOST, LAYOUT, PATIENCE, SharedArena, address

__all__ = ["Ends", "FakeEnds", "RealEnds", "completions", "finished", "offsets", "statuses", "wait_until"]

Bytes = npt.NDArray[np.uint8]
Offsets = npt.NDArray[np.int64]


def offsets(*values: int) -> Offsets:
    return np.array(values, dtype=np.int64)


class Ends(Protocol):
    """``near`` is our region 0, ``far`` the peer's region 0; the peer's region 1, ``closed``, is never granted."""

    near: Bytes
    far: Bytes
    closed: Bytes

    @property
    def transport(self) -> Transport: ...

    @property
    def link(self) -> TransportLink: ...

    def open_window(self, grant: int, epoch: int, starts: Offsets, lengths: Offsets) -> None: ...

    def close_window(self, grant: int) -> None: ...

    def tags(self, count: int) -> list[bytes]:
        """Of at least ``count`` arrivals, waited for."""

    def given_up(self) -> list[tuple[int, int]]:
        """The grants and epochs that notes gave up, of which there is at least one."""

    def lose_peer(self) -> None: ...

    def connect(self) -> TransportLink: ...

    def close(self) -> None: ...


def completions(link: TransportLink, count: int) -> list[Completion]:
    """The next ``count`` completions, waited for; and no more came with them."""
    clock = SystemClock()
    found = list[Completion]()
    end = clock.now() + PATIENCE
    while len(found) < count:
        assert clock.now() < end, "a batch never completed"
        found += link.poll(0.1)
    assert len({completion.batch for completion in found}) == len(found) == count
    return found


def finished(link: TransportLink, *batches: Batch) -> list[Completion]:
    """Submit all, as the link takes them, and wait for the completion of each; in the order of ``batches``."""
    done: dict[int, Completion] = {}
    waiting = list(batches)
    while waiting:
        accepted = link.submit(*waiting)
        done |= {completion.batch: completion for completion in completions(link, accepted)}
        del waiting[:accepted]
    return [done[batch.id] for batch in batches]


def statuses(link: TransportLink, *batches: Batch) -> list[Status]:
    return [completion.status for completion in finished(link, *batches)]


class FakeEnds:
    def __init__(self, nbytes: int, faults: Faults | None = None, seed: int = 0) -> None:
        numbers = np.random.default_rng(seed)
        self.near, self.far, self.closed = (numbers.integers(0, 256, nbytes, dtype=np.uint8) for _ in range(3))
        self.clock = ManualClock()
        self.peer = FakePeer()
        self.peer.register(self.far)
        self.peer.register(self.closed)
        self.transport = FakeTransport({address("target"): self.peer}, self.clock, Random(seed), faults or Faults())
        self.transport.register(self.near)
        self.link = self.connect()

    def connect(self) -> TransportLink:
        return self.transport.connect(DataEndpoint(HOST, "", ""), address("target"), 1.0)

    def open_window(self, grant: int, epoch: int, starts: Offsets, lengths: Offsets) -> None:
        self.peer.open_window(GrantId(grant), Epoch(epoch), 0, starts, lengths)

    def close_window(self, grant: int) -> None:
        self.peer.close_window(GrantId(grant))

    def tags(self, count: int) -> list[bytes]:
        assert len(self.peer.arrivals) >= count
        return [arrival.tag for arrival in self.peer.arrivals]

    def given_up(self) -> list[tuple[int, int]]:
        frames = [decode(decode_head(note[:HEAD_BYTES])[0], note[HEAD_BYTES:]) for note in self.peer.notes]
        return [(frame.grant, frame.epoch) for frame in frames if isinstance(frame, Fail)]

    def lose_peer(self) -> None:
        self.peer.alive = False

    def close(self) -> None:
        self.transport.close()


class RealEnds:
    """Over native endpoints. The peer, with an endpoint of its own, is in this process; for "rdma" maybe on another host."""

    def __init__(self, nbytes: int, directory: FilePath, kind: str, streams: int = 2, listen: str = ADDRESS) -> None:
        arenas = [SharedArena(max(1, nbytes), seed=seed) for seed in range(3)]
        self._arenas = arenas
        self.near, self.far, self.closed = (arena.bytes for arena in arenas)
        rdma = kind == "rdma"
        where = (os.getpid(), [arenas[1].fd, arenas[2].fd], max(1, nbytes), str(directory / f"{next(_NUMBERS)}.sock"))
        far = far_host() if rdma else None
        self.peer: FarEnd = far[0].make(*where, far[1], rdma=rdma) if far else LocalFarEnd(*where, listen, rdma=rdma)
        self.ours = Regions(ports=PORTS if rdma else ())
        self.ours.register(self.near, None if kind == "process" else arenas[0].fd)
        self.transport = _TRANSPORTS[kind](Identity(address("source"), LAYOUT, FINGERPRINT), self.ours, streams)
        self.link = self.connect()

    def connect(self) -> TransportLink:
        return self.transport.connect(self.peer.endpoint, address("target"), PATIENCE)

    def open_window(self, grant: int, epoch: int, starts: Offsets, lengths: Offsets) -> None:
        self.peer.open_window(grant, epoch, starts.tolist(), lengths.tolist())

    def close_window(self, grant: int) -> None:
        self.peer.close_window(grant)

    def tags(self, count: int) -> list[bytes]:
        return self.peer.tags(count)

    def given_up(self) -> list[tuple[int, int]]:
        return self.peer.given_up()

    def lose_peer(self) -> None:
        self.peer.lose()

    def close(self) -> None:
        self.transport.close()
        self.ours.close()
        self.peer.close()
        for arena in self._arenas:
            arena.close()


@functools.cache
def far_host() -> tuple[FarHost, str] | None:
    """What ``--far-host`` names, once for all tests, and its address."""
    if not devices.FAR_HOST:
        return None
    namespace, _, listen = devices.FAR_HOST.partition("=")
    return FarHost("ip", "netns", "exec", namespace), listen


_NUMBERS = itertools.count()
_TRANSPORTS: dict[str, Callable[[Identity, Regions, int], Transport]] = {
    "shm": lambda identity, regions, _: ShmTransport(identity, regions),
    "process": lambda identity, regions, _: ShmTransport(identity, regions),
    "rdma": lambda identity, regions, streams: RdmaTransport(identity, regions, streams, SystemClock()),
    "tcp": lambda identity, regions, streams: TcpTransport(identity, regions, TcpOptions(streams), SystemClock()),
}
