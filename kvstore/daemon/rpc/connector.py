"""Passes peers' requests for KV, and routers' calls about hand-offs, to the local engine's ranks.

A rank tells the sidecar which prompts' KV it has, and the sidecar answers for it.
"""

from __future__ import annotations

import asyncio
import socket
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import grpc.aio

from kvferry.common import tracing
from kvferry.common.protocol.generation import WorkerLoad
from kvferry.control import Empty, OpenRank
from kvferry.errors import PeerUnavailableError, ProtocolError, StaleGrantError
from kvferry.handoff import HandoffReport, RankPool, Ticket
from kvferry.kvstore.daemon.handoff.callers import Callers
from kvferry.kvstore.daemon.handoff.data_port import DataPort
from kvferry.kvstore.daemon.handoff.peers import Peers
from kvferry.kvstore.daemon.handoff.plane import HandoffLog
from kvferry.kvstore.daemon.handoff.pulls import ServePull
from kvferry.kvstore.daemon.handoff.ranks import RankChannel
from kvferry.kvstore.daemon.links.ahead import LocalRank
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.transfer.exchange.loans import NO_GRANT
from kvferry.transfer.exchange.marks import Marks
from kvferry.transfer.exchange.messages import Answer, AwaitStart, Decline, Reply, Request, Send, Timings, Watch
from kvferry.transfer.exchange.reading import WHERE, is_peer_abort
from kvferry.transfer.exchange.ticker import Ticker
from kvferry.transfer.fabric.stalls import StallWatch
from kvferry.types import RequestId, Role

_CALL_SECONDS = 30.0  # The timeout of a router's call that has none.
_LOAD_SECONDS = 1.0
_LOCATE_SECONDS = 5.0

# These limits bound the history of hand-off results that routers can query. It has an entry for each request for KV, and a
# hand-off makes one such request for each rank and segment of the prompt. A short history is enough, because the router asks for
# the outcome as soon as a hand-off has ended.
_MAX_REQUESTS = 16384
_MAX_HANDOFFS = 4096
_POLL_SECONDS = 0.01

_Key = tuple[object, ...]
"""Identifies one request for KV within a hand-off, which makes one for each pair of ranks and chunk of the prompt.

The tuple's first three items identify the sending and the receiving rank, and its last two the chunk.
"""


class Outcomes:
    """Keeps the results of recent requests for KV, which routers read with the GetHandoff RPC.

    Event loop only, except that the callbacks that :meth:`track` returns may run on any thread.
    """

    def __init__(self) -> None:
        self._answers: dict[RequestId, dict[_Key, Answer | None]] = {}
        # The requests for KV in arrival order, so that the oldest results can be dropped to bound memory. Each entry is the key
        # and value that the request's hand-off has in _answers.
        self._history: deque[tuple[RequestId, object]] = deque()

    def track(self, rank: int, request: Request, ticket: Ticket | None, reply: Reply) -> Reply:
        """Wrap the callback ``reply`` so that it also records the answer to a request for KV, for the GetHandoff RPC.

        A watch only follows the prefill's progress and moves no KV, so only its refusal is recorded.
        """
        key: _Key
        if type(request) is Send and ticket is not None:
            receiver = ticket.target.incarnation + ticket.target.node
            key = rank, request.reader, receiver, request.number, request.first_block
        elif type(request) is Watch and request.digest:
            key = rank, request.reader, None, 0, 0
        else:
            return reply
        # Within one hand-off, a decode rank asks a prefill rank for each range of blocks only once. A repeated request therefore
        # belongs to a new hand-off with the same ID, so discard the old hand-off's results.
        if (answers := self._answers.get(request.name)) is None or key in answers:
            answers = self._answers[request.name] = {}
        if ticket is not None:
            answers[key] = None
        self._history.append((request.name, answers))
        while len(self._history) > _MAX_REQUESTS or len(self._answers) > _MAX_HANDOFFS:
            name, oldest = self._history.popleft()
            if self._answers.get(name) is oldest:
                del self._answers[name]

        def record(answer: Answer) -> None:
            if answer.reports or answer.error or ticket:
                answers[key] = Answer(reports=answer.reports, error=answer.error) if answer.metadata else answer
            reply(answer)

        return record

    async def get_handoff(self, name: RequestId, _: rpc.Call) -> HandoffReport:
        """Wait for all transfers of the hand-off ``name``, and return their combined report or raise the first error."""
        if not (answers := self._answers.get(name)):
            raise StaleGrantError(f"no hand-off of {name} is known", why="it was declined, not requested yet, or is too old")
        reports: list[HandoffReport] = []
        seconds: defaultdict[_Key, float] = defaultdict(float)
        waits: defaultdict[_Key, float] = defaultdict(float)
        tails: defaultdict[_Key, float] = defaultdict(float)
        for key in list(answers):
            while (answer := answers[key]) is None:  # noqa: ASYNC110 - a wake-up would cost every hand-off
                await asyncio.sleep(_POLL_SECONDS)
            if (error := answer.error) is not None:
                raise type(error)(error.what, where=error.where, why=error.why, hint=error.hint)
            reports += answer.reports
            # A rank sends its batches of blocks one after another, so their times add up. Different ranks send concurrently.
            ranks = key[:3]
            seconds[ranks] += sum(each.transfer_seconds for each in answer.reports)
            waits[ranks] += sum(each.queue_seconds for each in answer.reports)
            tails[ranks] = max([tails[ranks], *(each.tail_seconds for each in answer.reports)])
        last = max(waits, key=lambda ranks: waits[ranks] + tails[ranks])
        return replace(
            max(reports, key=lambda report: report.transfer_seconds),
            request=name,
            transfer_seconds=max(seconds.values()),
            tail_seconds=tails[last],
            queue_seconds=waits[last],
            bytes=sum(each.bytes for each in reports),
            pages=sum(each.pages for each in reports),
        )


@dataclass(slots=True)
class _Rank:
    info: OpenRank
    node: BasePool
    rpcs: grpc.aio.Channel
    outcomes: Outcomes
    channel: RankChannel | None = None

    @property
    def takes_offers(self) -> bool:
        return self.channel is not None and self.channel.is_open

    def submit(self, request: Request, ticket: Ticket | None, reply: Reply) -> Callable[[], object]:
        reply = self.outcomes.track(self.info.local_rank, request, ticket, reply)
        assert self.channel is not None  # noqa: S101 - only a rank that has opened its channel gets requests
        return self.channel.submit(request, ticket, reply)

    async def ask(self, request: Request) -> None:
        """Wait for the response to a request without KV, or raise its error. Cancellation cancels the request."""
        loop = asyncio.get_running_loop()
        answers: asyncio.Queue[Answer] = asyncio.Queue()

        def reply(answer: Answer) -> None:
            loop.call_soon_threadsafe(answers.put_nowait, answer)

        cancel = self.submit(request, None, reply)
        try:
            answer = await answers.get()
        except asyncio.CancelledError:
            cancel()
            raise
        if (error := answer.error) is not None:  # Others share the error, and a traceback would keep the block tables alive.
            raise type(error)(error.what, where=error.where, why=error.why, hint=error.hint, field=error.field)

    async def get_load(self) -> WorkerLoad:
        peer = f"engine rank {self.info.rank} of {self.node.address}"
        return await rpc.call(self.rpcs, api.GET_LOAD, Empty(), _LOAD_SECONDS, peer)

    async def close(self) -> None:
        if self.channel is not None:
            self.channel.close()
        await self.rpcs.close()


class ConnectorService:
    """Carries requests for KV between the local engine's ranks and other sidecars. Use it only on the event loop.

    Args:
        peers: The gRPC channels to the other sidecars.
        data_port: The listener on which the other sidecars connect to this one.
        name: The name by which they select this service on that port.
        role: If set, it overrides the prefill or decode role that the ranks report.
        stalls: Tells which peers KV cannot come from.
        serve_pull: Serves the other sidecars' pulls of cached blocks, which share the hand-offs' connections.
        on_change: Called when a peer's data port becomes unreachable, or no longer is.
    """

    def __init__(
        self,
        peers: Channels,
        data_port: DataPort,
        name: str,
        role: Role | None = None,
        stalls: StallWatch | None = None,
        serve_pull: ServePull | None = None,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        self._role = role
        self._peers = Peers(peers, stalls, on_change)
        self.list_unreachable = self._peers.list_unreachable
        self.send_pull = self._peers.pull
        self._data_port = data_port
        self._callers = Callers(name, self._submit, serve_pull)
        self._outcomes = Outcomes()
        self._log = HandoffLog()
        self._ticker = Ticker()
        self._ranks: dict[int, _Rank] = {}  # The engine ranks that have registered with this sidecar, by local rank number.

    def inbound_handlers(self) -> rpc.Handlers:
        """Return the handlers for peers and routers."""
        return [
            (api.DECLINE, self._decline),
            (api.AWAIT_START, self._await_start),
            (api.GET_HANDOFF, self._outcomes.get_handoff),
            (api.LOCATE_POOLS, self._locate),
        ]

    async def register(self, rank: OpenRank, node: BasePool, socket: Path) -> None:
        """Record that an engine rank is about to attach to the pool ``node``, and will serve RPCs on the Unix ``socket``."""
        previous = self._ranks.get(rank.local_rank)
        self._ranks[rank.local_rank] = _Rank(rank, node, rpc.connect(f"unix:{socket}"), self._outcomes)
        if previous is not None:
            await previous.close()

    def open_channel(self, node: BasePool, sock: socket.socket, marks: Marks, max_staged: int) -> None:
        """Start serving an engine rank's hand-off messages on ``sock``. ``node`` is the pool that the rank is attached to.

        Raises ProtocolError if the rank has not called the OpenRank RPC, or already has such a connection.
        """
        rank = next((rank for rank in self._ranks.values() if rank.node is node and not rank.takes_offers), None)
        if rank is None:
            raise ProtocolError("the worker has not called OpenRank, or already has a channel")
        forward = partial(self._forward_timings, rank)
        rank.channel = RankChannel(sock, marks, node, max_staged, self._peers, self._log, self._ticker, forward)

    def list_ranks(self) -> list[LocalRank]:
        """Return the address, KV layout and transfer engines of each engine rank that is attached to this sidecar."""
        ranks = []
        for node in (rank.node for rank in self._list_attached()):
            session = node.state.session
            store = node.state.generation.store
            lent = node.state.session.device_grants
            arena = Ticket(NO_GRANT, node.address, node.endpoint, store.layout, store.fingerprint)
            device = Ticket(NO_GRANT, lent.address, lent.endpoint, lent.layout, lent.fingerprint) if lent else None
            pool = RankPool(self._role or session.worker.role, arena, device)
            ranks.append(LocalRank(pool, node.state.generation.engine, session.device_engine))
        return ranks

    async def locate_pools(self, address: str) -> Sequence[RankPool]:
        """Return the pools of the ranks attached to the sidecar at HOST:PORT."""
        _, pools = await self._peers.call_rpc(address, api.LOCATE_POOLS, Empty(), _LOCATE_SECONDS)
        return tuple(pools)

    def keep_channel(self, address: str) -> None:
        """Open the connection for hand-off requests to the sidecar at HOST:PORT ahead of use, or restart its idle timeout."""
        self._peers.keep_channel(address)

    async def count_requests(self) -> int:
        """Return the engine's number of unfinished requests. An attached rank that does not respond counts as busy."""
        calls = (rank.get_load() for rank in self._list_attached())
        loads = await asyncio.gather(*calls, return_exceptions=True)
        return max((1 if isinstance(load, BaseException) else load.running + load.waiting for load in loads), default=0)

    async def close(self) -> None:
        await asyncio.gather(*(rank.close() for rank in self._ranks.values()), self._callers.close(), self._peers.close())

    def _submit(self, request: Request, ticket: Ticket | None, reply: Reply) -> Callable[[], object]:
        return self._find_rank(request).submit(request, ticket, reply)

    def _find_rank(self, request: Request) -> _Rank:
        """Return the rank that a request names. Raises PeerUnavailableError if it is not attached."""
        ranks = self._ranks.values()
        likely = self._ranks.get(request.rank)
        for rank in (likely, *ranks) if likely else ranks:
            if _is_named(rank.info, request) and rank.takes_offers:
                return rank
        if request.local_rank is not None:
            raise PeerUnavailableError(f"no cache is registered as local rank {request.local_rank}", where=WHERE)
        hint = "Check that the prefill engine is running."
        raise PeerUnavailableError("no attached engine rank has the requested KV heads", where=WHERE, hint=hint)

    async def _decline(self, name: RequestId, _: rpc.Call) -> Empty:
        for rank in self._ranks.values():
            if rank.takes_offers:
                rank.submit(Decline(name), None, lambda _: None)
        return Empty()

    async def _await_start(self, name: RequestId, call: rpc.Call) -> Empty:
        """Wait for the first response of a data-parallel engine, which is the one that computes the prompt."""
        seconds = rpc.get_timeout(call, _CALL_SECONDS)
        request = AwaitStart(name, early=True, seconds=seconds, trace=tracing.get_headers() or None)
        ranks = [rank for rank in self._ranks.values() if rank.info.rank == 0 and rank.takes_offers]
        calls = [asyncio.ensure_future(rank.ask(request)) for rank in ranks or [self._find_rank(request)]]
        try:
            done, _ = await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        except PeerUnavailableError as error:
            if is_peer_abort(error):  # The status UNAVAILABLE would tell the caller that this sidecar is down.
                raise StaleGrantError(error.what, where=WHERE, why=error.why) from error
            raise
        finally:
            for each in calls:
                each.cancel()
            await asyncio.gather(*calls, return_exceptions=True)
        return Empty()

    async def _locate(self, _: Empty, __: rpc.Call) -> tuple[str, Sequence[RankPool]]:
        self._data_port.services[self._callers.target] = self._callers.serve
        return f"{self._callers.target}@{self._data_port.advertised}", [rank.pool for rank in self.list_ranks()]

    def _forward_timings(self, sender: _Rank, message: Timings) -> None:
        """Send a rank's timings to its counterpart in each other replica. Its own replica has run the same trials."""
        for rank in self._ranks.values():
            if rank is not sender and rank.info.rank == sender.info.rank and rank.channel is not None:
                rank.channel.send_timings(message)

    def _list_attached(self) -> list[_Rank]:
        return list(filter(_is_attached, self._ranks.values()))


def _is_named(rank: OpenRank, request: Request) -> bool:
    if request.local_rank is not None:
        return rank.local_rank == request.local_rank
    return rank.dp_rank == request.dp_rank and rank.rank == request.rank


def _is_attached(rank: _Rank) -> bool:
    return rank.node.state.worker_or_none is not None
