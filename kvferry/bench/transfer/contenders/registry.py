"""Lists the implementations that can be measured and creates their initiators and targets."""

from __future__ import annotations

import os
from enum import Enum
from typing import assert_never

from kvferry.bench.transfer.config import BenchPeer
from kvferry.bench.transfer.contenders.base import Initiator, Setup, Target
from kvferry.types import Path

_NO_PAIR = "perftest runs its own processes and has no initiator or target class"
_MAX_DEFAULT_COPY_THREADS = 4  # Matches the default in kvferry/native/endpoint.cpp.


class Impl(Enum):
    """An implementation under test. Its value is the ``impl`` field of the JSON output, where baselines are named "limit"."""

    KVFERRY = "kvferry"
    NIXL = "nixl"
    NIXL_TUNED = "nixl-tuned"
    MOONCAKE = "mooncake"
    PERFTEST = "perftest"
    LIMIT = "limit"
    LIMIT_TWO_THREADS = "limit-2-threads"
    MEMCPY = "limit-memcpy"

    @property
    def label(self) -> str:
        """The name shown in tables and charts."""
        return self.value.replace("limit", "baseline")

    @property
    def is_peer(self) -> bool:
        """Whether this is third-party software, whose crash or hang does not fail the benchmark."""
        return self in (Impl.NIXL, Impl.NIXL_TUNED, Impl.MOONCAKE, Impl.PERFTEST)

    @property
    def paths(self) -> tuple[Path, ...]:
        if self is Impl.KVFERRY:
            return (Path.SHM, Path.TCP, Path.RDMA)
        if self is Impl.PERFTEST:
            return (Path.RDMA,)
        if self is Impl.MOONCAKE:
            return (Path.TCP,)
        if self in (Impl.LIMIT_TWO_THREADS, Impl.MEMCPY):
            return (Path.SHM,)
        return (Path.SHM, Path.TCP)

    def takes_streams(self, path: Path) -> bool:
        """Return whether ``--streams`` sets this implementation's number of connections or queue pairs on ``path``."""
        return path is Path.RDMA or (path is Path.TCP and not self.is_peer)


def peer_impl(peer: BenchPeer) -> Impl:
    """Return the implementation for a ``--peer`` value."""
    return Impl(peer.value)


def count_data_threads(impl: Impl, path: Path, threads: int, streams: int | None) -> int:
    """Return how many threads per process move data or busy-poll for it, given ``--threads`` and ``--streams``."""
    match impl:
        case Impl.KVFERRY | Impl.LIMIT if path is Path.TCP:
            return streams or 1
        case Impl.KVFERRY if path is Path.SHM:
            return threads or min(os.cpu_count() or 1, _MAX_DEFAULT_COPY_THREADS)
        case Impl.NIXL | Impl.MOONCAKE:  # The polling caller, and NIXL's progress thread or Mooncake's I/O thread.
            return 2
        case Impl.LIMIT_TWO_THREADS:
            return 2
        case _:
            return 1


def make_initiator(impl: Impl, setup: Setup) -> Initiator:
    """Create the initiator of ``impl``. Call this in the child process, so that only it imports the contender's library."""
    match impl:
        case Impl.KVFERRY:
            from kvferry.bench.transfer.contenders.endpoint import KvferryInitiator

            return KvferryInitiator(setup)
        case Impl.NIXL | Impl.NIXL_TUNED:
            from kvferry.bench.transfer.contenders.nixl import DEFAULT, TUNED, NixlInitiator

            return NixlInitiator(setup, (DEFAULT if impl is Impl.NIXL else TUNED)[setup.path])
        case Impl.MOONCAKE:
            from kvferry.bench.transfer.contenders.mooncake import MooncakeInitiator

            return MooncakeInitiator(setup)
        case Impl.LIMIT | Impl.LIMIT_TWO_THREADS | Impl.MEMCPY:
            from kvferry.bench.transfer.contenders.baseline import CopyInitiator, SocketInitiator

            if setup.path is Path.TCP:
                return SocketInitiator(setup)
            return CopyInitiator(setup, threads=2 if impl is Impl.LIMIT_TWO_THREADS else 1, streamed=impl is not Impl.MEMCPY)
        case Impl.PERFTEST:
            raise ValueError(_NO_PAIR)
        case _:
            assert_never(impl)


def make_target(impl: Impl, setup: Setup) -> Target:
    """Create the target of ``impl``. Call this in the child process, so that only it imports the contender's library."""
    match impl:
        case Impl.KVFERRY:
            from kvferry.bench.transfer.contenders.endpoint import KvferryTarget

            return KvferryTarget(setup)
        case Impl.NIXL | Impl.NIXL_TUNED:
            from kvferry.bench.transfer.contenders.nixl import DEFAULT, TUNED, NixlTarget

            return NixlTarget(setup, (DEFAULT if impl is Impl.NIXL else TUNED)[setup.path])
        case Impl.MOONCAKE:
            from kvferry.bench.transfer.contenders.mooncake import MooncakeTarget

            return MooncakeTarget(setup)
        case Impl.LIMIT | Impl.LIMIT_TWO_THREADS | Impl.MEMCPY:
            from kvferry.bench.transfer.contenders.baseline import CopyTarget, SocketTarget

            return SocketTarget(setup) if setup.path is Path.TCP else CopyTarget()
        case Impl.PERFTEST:
            raise ValueError(_NO_PAIR)
        case _:
            assert_never(impl)
