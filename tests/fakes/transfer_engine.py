"""A transfer engine that moves no bytes, and the grant, ticket and report of one hand-off."""

from __future__ import annotations

import threading
from concurrent.futures import Future
from dataclasses import dataclass, field, replace

from kvferry.errors import KvferryError
from kvferry.handoff import DataEndpoint, Grant, HandoffReport, PagesReady, Ticket
from kvferry.keys import NO_NAMESPACE, Fingerprint, Namespace
from kvferry.layout import DType, Layout
from kvferry.transfer.transport import TrafficClass
from kvferry.types import BlockId, Epoch, GrantId, Incarnation, NodeAddress, NodeId, Path, RequestId

LAYOUT = Layout(layers=2, tensors=2, heads=1, head_dim=2, dtype=DType.FLOAT32, block_tokens=4, blocks=8)
FINGERPRINT = Fingerprint("m", "r", "float32")
HERE, THERE = (NodeAddress(NodeId(name), Incarnation("0" * 16)) for name in ("here", "there"))
GRANT = Grant(GrantId(1), Epoch(1), RequestId("r"), (BlockId(0), BlockId(1), BlockId(2)), tokens=10, cached_tokens=4)
TICKET = Ticket(GRANT, THERE, DataEndpoint("h", "/d", "t:1"), LAYOUT, FINGERPRINT)
REPORT = HandoffReport(RequestId("r"), HERE, THERE, Path.SHM, 10, 640, 8, 0.5, 0.1)


@dataclass
class FakeHandoff:
    """Takes pages while there is ``room``; once given up, it ends when it falls quiet."""

    room: threading.Event = field(default_factory=threading.Event)
    quiet: bool = False
    asked: bool = False
    taken: list[PagesReady] = field(default_factory=list)
    result: Future[HandoffReport] = field(default_factory=Future)
    aborted_with: KvferryError | None = None
    failure: KvferryError | None = None
    finished: bool = False
    ends: bool = True

    def __post_init__(self) -> None:
        self.result.set_running_or_notify_cancel()  # as the real one: who waits for it cannot cancel it

    def ready(self, span: PagesReady) -> bool:
        self.asked = True
        if self.failure is not None:
            raise self.failure
        if self.room.is_set():
            self.taken.append(span)
        return self.room.is_set()

    def finish(self) -> Future[HandoffReport]:
        self.finished = True
        if self.ends and not self.result.done():
            self.result.set_result(REPORT)
        return self.result

    @property
    def future(self) -> Future[HandoffReport]:
        return self.result

    def abort(self, error: KvferryError) -> Future[HandoffReport]:
        self.aborted_with = error
        self._settle()
        return self.result

    def fall_quiet(self) -> None:
        self.quiet = True
        self._settle()

    def _settle(self) -> None:
        if self.quiet and self.aborted_with is not None and not self.result.done():
            self.result.set_exception(self.aborted_with)

    def report(self) -> HandoffReport:
        return replace(REPORT, bytes=7)


@dataclass
class FakeEngine:
    handoff: FakeHandoff = field(default_factory=FakeHandoff)
    failure: Exception | None = None
    blocks: tuple[BlockId, ...] = ()
    namespace: Namespace = NO_NAMESPACE
    traffic: TrafficClass | None = None
    linked: bool = True
    silent: dict[NodeAddress, threading.Event] = field(default_factory=dict)
    """peers that answer when this is set"""

    def is_linked(self, target: NodeAddress) -> bool:
        return self.linked

    def try_send(self, *_):
        return None

    def try_open(self, ticket, *arguments):
        return self.open(ticket, *arguments) if self.linked and ticket.target not in self.silent else None

    def connect(self, ticket: Ticket) -> None:
        if ticket.target in self.silent:
            self.silent[ticket.target].wait(60.0)

    def open(
        self,
        ticket: Ticket,
        source_blocks: tuple[BlockId, ...],
        timeout_seconds: float,
        traffic: TrafficClass,
        namespace: Namespace,
    ) -> FakeHandoff:
        if ticket.target in self.silent:
            self.silent[ticket.target].wait(60.0)
        self.blocks = source_blocks
        self.namespace = namespace
        self.traffic = traffic
        if self.failure is not None:
            raise self.failure
        return self.handoff


def make_ticket(name):
    grant = Grant(GRANT.grant, GRANT.epoch, name, (0,), tokens=LAYOUT.block_tokens, cached_tokens=0)
    return Ticket(grant, TICKET.target, TICKET.endpoint, LAYOUT, TICKET.fingerprint)
