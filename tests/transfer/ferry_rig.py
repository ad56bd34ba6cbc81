"""Both ends of a data path in one process; the receiving one also as a process of its own, to be stopped and killed."""

from __future__ import annotations

import gc
import hashlib
import json
import os
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path as FilePath
from typing import Any

import numpy as np
import numpy.typing as npt

from kvferry.clock import Clock, SystemClock
from kvferry.config import PathPolicy
from kvferry.handoff import DataEndpoint, Grant, PagesReady, Ticket
from kvferry.keys import Fingerprint
from kvferry.layout import Layout
from kvferry.transfer.engine import Engine
from kvferry.transfer.integrity.checksummer import Checksummer
from kvferry.transfer.protocol.wire import Identity
from kvferry.transfer.regions import Regions
from kvferry.transfer.send.handoff import Handoff
from kvferry.transfer.transports.paths import transports
from kvferry.transfer.transports.tcp import TcpOptions
from kvferry.transfer.verbs.adapters import allowed_ports
from kvferry.types import BlockId, Epoch, GrantId, NodeAddress, Path, RequestId
from tests.support.preloading import Preloaded
from tests.transfer.devices import PORTS
from tests.transfer.transports.far_end import wait_until
from tests.transfer.transports.target_rig import (
    FINGERPRINT,
    HOST,
    LAYOUT,
    PATIENCE,
    SharedArena,
    TableGate,
    Target,
    address,
    pages,
)

__all__ = [
    "FINGERPRINT",
    "HOST",
    "LAYOUT",
    "PATIENCE",
    "POLICIES",
    "ChildTarget",
    "Rig",
    "SharedArena",
    "Source",
    "TableGate",
    "Target",
    "address",
    "digest",
    "nothing_left",
    "send",
    "spans_by_layer",
    "ticket_from_json",
    "ticket_to_json",
]

CHILD_COMMAND = (Preloaded(sys.executable, __name__), "-m", "tests.transfer.ferry_child")
ROOT = FilePath(__file__).parents[2]
POLICIES = {path: PathPolicy((path,)) for path in (Path.SHM, Path.RDMA, Path.TCP)}


@dataclass
class Source:
    """The sending side; blocks are drawn at random."""

    layout: Layout
    arena: SharedArena
    engine: Engine
    random: random.Random = field(default_factory=lambda: random.Random(1))

    def blocks(self, tokens: int) -> list[BlockId]:
        return [BlockId(b) for b in self.random.sample(range(self.layout.blocks), self.layout.blocks_for(tokens))]

    def pages(self, blocks: Sequence[BlockId], tokens: int) -> npt.NDArray[np.uint8]:
        return pages(self.layout, self.arena, blocks, tokens)


class Rig:
    """Makes targets and sources in a directory, and closes all of them."""

    def __init__(self, directory: FilePath) -> None:
        self.directory = directory
        self._closing: list[Callable[[], None]] = []

    def target(
        self,
        layout: Layout = LAYOUT,
        *,
        life: int = 1,
        clock: Clock | None = None,
        fingerprint: Fingerprint = FINGERPRINT,
        port: int = 0,
    ) -> Target:
        made = Target.make(self.directory, layout, life=life, clock=clock, fingerprint=fingerprint, port=port)
        self._closing.append(made.close)
        return made

    def child_target(self, layout: Layout = LAYOUT) -> ChildTarget:
        made = ChildTarget(self.directory, layout)
        self._closing.append(made.close)
        return made

    def source(
        self,
        policy: PathPolicy,
        layout: Layout = LAYOUT,
        *,
        fingerprint: Fingerprint = FINGERPRINT,
        clock: Clock | None = None,
        seed: int = 5,
        tcp: TcpOptions | None = None,
        private: bool = False,
    ) -> Source:
        """``private``: the arena is told of as memory of this process, without its descriptor."""
        arena = SharedArena(layout.pool_bytes, seed=seed)
        regions = Regions(ports=PORTS if PORTS and Path.RDMA in policy.paths else allowed_ports(policy, arena.bytes))
        regions.register(arena.bytes, None if private else arena.fd)
        clock = clock or SystemClock()
        ours = address("source")
        paths = transports(Identity(ours, layout, fingerprint), regions, clock, tcp or TcpOptions())
        engine = Engine(ours, layout, paths, policy, HOST, clock, random.Random(seed), checks=Checksummer(layout, regions, 0))
        self._closing += [arena.close, regions.close, engine.close]
        return Source(layout, arena, engine)

    def close(self) -> None:
        while self._closing:
            self._closing.pop()()


class ChildTarget:
    """A receiving side that is another process: see ``ferry_child`` for what it answers."""

    def __init__(self, directory: FilePath, layout: Layout) -> None:
        command = [*CHILD_COMMAND, "receiver", str(directory), layout.to_json()]
        self._child = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._layout = layout

    def ticket(self, tokens: int) -> Ticket:
        """A ticket for a new grant of it."""
        return ticket_from_json(self._ask(open=tokens), self._layout)

    def wait(self, ticket: Ticket) -> str:
        """How the grant ended: "complete", or the name of its error's class."""
        return str(self._ask(wait=ticket.grant.grant))

    def digest(self, ticket: Ticket) -> str:
        """Of the pages in the grant's blocks; see :func:`digest`."""
        return str(self._ask(digest=ticket.grant.grant))

    def order(self) -> list[int]:
        """The grants of all arrivals so far."""
        return [int(grant) for grant in json.loads(self._ask(order=True))]

    def free(self) -> bool:
        """Wait until all blocks are free."""
        return bool(self._ask(free=True))

    def stop(self) -> None:
        """Let it stand still: returns when the last of its threads does, which is later than the signal."""
        self._child.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self._child.pid, os.WSTOPPED)

    def go_on(self) -> None:
        self._child.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        self._child.kill()
        self._child.wait()

    def close(self) -> None:
        self.kill()
        for stream in (self._child.stdin, self._child.stdout):
            if stream is not None:
                stream.close()

    def _ask(self, **request: Any) -> Any:
        assert self._child.stdin is not None
        assert self._child.stdout is not None
        self._child.stdin.write(json.dumps(request) + "\n")
        self._child.stdin.flush()
        return json.loads(self._child.stdout.readline())


def digest(found: npt.NDArray[np.uint8]) -> str:
    return hashlib.sha256(found.tobytes()).hexdigest()


def ticket_to_json(ticket: Ticket) -> str:
    return json.dumps({"grant": asdict(ticket.grant), "target": asdict(ticket.target), "endpoint": asdict(ticket.endpoint)})


def ticket_from_json(text: str, layout: Layout = LAYOUT) -> Ticket:
    raw = json.loads(text)
    grant = raw["grant"]
    return Ticket(
        Grant(
            GrantId(grant["grant"]), Epoch(grant["epoch"]), RequestId(grant["request"]),
            tuple(BlockId(block) for block in grant["blocks"]), grant["tokens"], grant["cached_tokens"],
        ),
        NodeAddress(**raw["target"]), DataEndpoint(**raw["endpoint"]), layout, FINGERPRINT,
    )  # fmt: skip


def spans_by_layer(grant: Grant, layers: int) -> list[PagesReady]:
    return [PagesReady(layer, 1, grant.cached_tokens, grant.tokens - grant.cached_tokens) for layer in range(layers)]


def send(handoff: Handoff, spans: Sequence[PagesReady]) -> None:
    """Announce all of ``spans``, waiting at the bound."""
    for span in spans:
        while not handoff.ready(span):
            assert handoff.wait_for_room(PATIENCE)


@contextmanager
def nothing_left() -> Iterator[None]:
    """Fails where more threads or descriptors are there after the block than before."""
    Regions().close()  # The first one opens descriptors that the process keeps.
    gc.collect()  # mappings that nobody refers to any more hold descriptors
    descriptors = len(os.listdir("/proc/self/fd"))  # noqa: PTH208
    threads = set(threading.enumerate())
    yield
    wait_until(lambda: set(threading.enumerate()) <= threads)  # A set-up thread may still be starting or ending.
    gc.collect()
    wait_until(lambda: len(os.listdir("/proc/self/fd")) <= descriptors)  # noqa: PTH208
