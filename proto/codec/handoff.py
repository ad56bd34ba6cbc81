"""Translates between the hand-off engine's requests and the released RPCs of ConnectorService, in both directions."""

from __future__ import annotations

import asyncio
import logging
from array import array
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import lru_cache, partial
from operator import attrgetter
from typing import Any, NamedTuple, Protocol, TypeAlias, TypeVar

from google.protobuf.message import DecodeError

from kvferry.common import tracing
from kvferry.common.protocol.block_tables import to_array
from kvferry.control import Empty, HandOver, OpenRank, Piece, Pull, Pulled, Segment
from kvferry.errors import CancelledByCallerError, KvferryError, PeerUnavailableError, ProtocolError, Stage, Where
from kvferry.handoff import DataEndpoint, Grant, HandoffReport, Ticket
from kvferry.keys import Fingerprint
from kvferry.layout import Layout
from kvferry.proto import types_pb2
from kvferry.proto.codec import api, rpc, shared
from kvferry.transfer.exchange.messages import Action, Answer, Call, Reply, Request, Submit
from kvferry.types import DevicePath, Epoch, GrantId, NodeAddress, RequestId

__all__ = ["CallPeer", "Rank", "ReleasedService", "decode_ticket", "encode_pool", "find_rank", "submit_released"]

log = logging.getLogger(__name__)

CallPeer: TypeAlias = Callable[[str, rpc.Rpc[Any, Any], Any, float], Awaitable[Any]]
"""Calls the engine at HOST:PORT, with a timeout in seconds."""

_DEFAULT_SECONDS = 30.0
_MAX_POOLS = 1024
_MAX_POOL_BYTES = 1 << 16
_MIN_SHARED_BLOCKS = 64
_MAX_GRANT_NAME = 2048  # Escapes may have lengthened it.
_WHERE = Where(stage=Stage.HANDOFF)
_unpack_piece = attrgetter(*Piece.__match_args__)
_running: set[asyncio.Task[Answer]] = set()
# The last encoding for each local rank. Comparing identical objects is much cheaper than hashing their fields.
_latest_pools: dict[str, tuple[object, bytes]] = {}


class Rank(NamedTuple):
    """An attached rank, and the function that starts a request to it."""

    info: OpenRank
    submit: Submit


class _HasInfo(Protocol):
    @property
    def info(self) -> OpenRank: ...


R = TypeVar("R", bound=_HasInfo)


def encode_pool(ticket: Ticket) -> bytes:
    """Encode the part of a ticket that all grants of its pool share."""
    pool = ticket.target, ticket.endpoint, ticket.layout, ticket.fingerprint
    known = _latest_pools.get(ticket.target.node)
    if known is None or known[0] != pool:
        known = _latest_pools[ticket.target.node] = pool, _encode_pool(*pool)
    return known[1]


def decode_ticket(call: Call) -> Ticket | None:
    """Undo :func:`encode_pool`. Raises ProtocolError if a number would not fit its unsigned field in the RPCs."""
    return None if call.grant is None else join_ticket(call.grant, call.pool, call.request.pieces)


def join_ticket(grant: Grant, pool: bytes, pieces: Sequence[Piece] = ()) -> Ticket:
    """Return the ticket of a peer's grant in its encoded ``pool``. Raises ProtocolError if it or a piece is invalid."""
    if len(pool) > _MAX_POOL_BYTES:
        raise ProtocolError("a hand-off request has an invalid ticket", where=_WHERE, why="it is too long")
    known = _decode_pool(pool)
    try:
        numbers = array("I", (grant.epoch, grant.tokens, grant.cached_tokens, grant.checksum_every))
        # The ranks of a request usually share the result of to_array(), which pays off only for a long table.
        if len(grant.blocks) < _MIN_SHARED_BLOCKS or to_array(grant.blocks, known.layout.blocks) is None:
            numbers.extend(grant.blocks)
        for piece in pieces:
            numbers.extend(_unpack_piece(piece))
        is_valid = grant.grant >= 0 and len(grant.request) <= _MAX_GRANT_NAME
    except OverflowError:
        is_valid = False
    if not is_valid:
        raise ProtocolError("a hand-off request has an invalid grant", where=_WHERE)
    return Ticket(grant, known.target, known.endpoint, known.layout, known.fingerprint)


@lru_cache(_MAX_POOLS)
def _encode_pool(target: NodeAddress, endpoint: DataEndpoint, layout: Layout, fingerprint: Fingerprint) -> bytes:
    grant = Grant(GrantId(0), Epoch(0), RequestId(""), (), 0, 0)
    return shared.TICKET.write(Ticket(grant, target, endpoint, layout, fingerprint)).SerializeToString()


@lru_cache(_MAX_POOLS)
def _decode_pool(pool: bytes) -> Ticket:
    try:
        return shared.TICKET.read(types_pb2.Ticket.FromString(pool))
    except (DecodeError, ValueError) as error:
        raise ProtocolError("a hand-off request has an invalid ticket", where=_WHERE, why=str(error)) from error


def find_rank(ranks: Iterable[R], request: Request, is_attached: Callable[[R], bool] = bool) -> R:
    """Return the rank that a request names. With ``max_tp_size``, its ``rank`` is 0; without it, its ``part`` is."""
    for rank in ranks:
        info = rank.info
        if request.local_rank is not None:
            is_named = info.local_rank == request.local_rank
        else:
            is_named = info.dp_rank == request.dp_rank and info.rank == request.rank + request.part // info.num_shards
        if is_named and is_attached(rank):
            return rank
    if request.local_rank is not None:
        raise PeerUnavailableError(f"no cache is registered as local rank {request.local_rank}", where=_WHERE)
    hint = "Check that the prefill engine is running and that both engines have the same max_tp_size."
    raise PeerUnavailableError("no attached engine rank has the requested KV heads", where=_WHERE, hint=hint)


class ReleasedService:
    """Serves the RPCs for the ranks that ``list_ranks`` returns. With ``has_one_rank``, the caller has already chosen it."""

    def __init__(self, list_ranks: Callable[[], Sequence[Rank]], *, has_one_rank: bool = False) -> None:
        self._list_ranks = list_ranks
        self._has_one_rank = has_one_rank

    def list_handlers(self) -> list[tuple[rpc.Rpc[Any, Any], rpc.Handler]]:
        return [
            (api.HAND_OVER, self._hand_over),
            (api.PULL, self._pull),
            (api.DECLINE, partial(self._broadcast, Action.DECLINE)),
            (api.RENEW, partial(self._broadcast, Action.RENEW)),
            (api.AWAIT_PROMPT, self._await_prompt),
            (api.AWAIT_START, self._await_start),
        ]

    async def _hand_over(self, wanted: HandOver, call: rpc.Call) -> HandoffReport:
        grant = wanted.ticket.grant
        size = wanted.ticket.layout.block_tokens
        segment = wanted.segment or Segment(0, 0, grant.cached_tokens // size, -(-grant.tokens // size))
        request = Request(
            wanted.request,
            rank=wanted.rank if wanted.num_readers else wanted.ticket.layout.tp_rank,
            dp_rank=wanted.dp_rank,
            part=wanted.part,
            early=wanted.early,
            digest=wanted.digest,
            reader=wanted.reader,
            num_readers=wanted.num_readers,
            is_redundant=wanted.is_redundant,
            num_blocks=segment.num_blocks,
            num_cached=segment.num_cached,
            num_missing=wanted.num_missing,
            number=segment.number,
            num_segments=segment.num_segments,
            pieces=wanted.pieces,
            **_read_context(call),
        )
        return (await _ask(self._find(request), request, wanted.ticket)).reports[0]

    async def _pull(self, wanted: Pull, call: rpc.Call) -> Pulled:
        action = Action.SEND if wanted.ticket else Action.WATCH
        action = Action.DECLINE if wanted.abort else action if wanted.num_blocks else Action.NOTIFY
        request = Request(
            wanted.name,
            action,
            wanted.local_rank,
            early=True,
            weight_version=wanted.weight_version,
            note=wanted.note,
            num_blocks=wanted.num_blocks,
            first_block=wanted.first_block,
            end_block=wanted.end_block,
            **_read_context(call),
        )
        answer = await _ask(self._find(request), request, wanted.ticket if action is Action.SEND else None)
        return Pulled(answer.reports[0] if answer.reports else None, answer.metadata)

    async def _broadcast(self, action: Action, name: RequestId, call: rpc.Call) -> Empty:
        await asyncio.gather(*(_ask(rank, Request(name, action, **_read_context(call)), None) for rank in self._list_ranks()))
        return Empty()

    async def _await_prompt(self, name: RequestId, call: rpc.Call) -> int:
        try:
            return (await self._ask_any_engine(Request(name, Action.WATCH, early=True, **_read_context(call)))).split_tokens
        except ProtocolError:  # The transfer has ended. The request for its KV reports that.
            return 0

    async def _await_start(self, name: RequestId, call: rpc.Call) -> Empty:
        await self._ask_any_engine(Request(name, Action.AWAIT_START, early=True, **_read_context(call)))
        return Empty()

    async def _ask_any_engine(self, request: Request) -> Answer:
        """Return the first answer of a data-parallel engine, which is the one that computes the prompt."""
        ranks = [rank for rank in self._list_ranks() if rank.info.rank == 0] or [self._find(request)]
        calls = [asyncio.ensure_future(_ask(rank, request, None)) for rank in ranks]
        try:
            done, _ = await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
            return done.pop().result()
        finally:
            for each in calls:
                each.cancel()
            await asyncio.gather(*calls, return_exceptions=True)

    def _find(self, request: Request) -> Rank:
        ranks = self._list_ranks()
        if self._has_one_rank and not ranks:
            raise PeerUnavailableError("the engine has no sidecar attached", where=_WHERE)
        return ranks[0] if self._has_one_rank else find_rank(ranks, request)


def submit_released(call: CallPeer, address: str, request: Request, ticket: Ticket | None, reply: Reply) -> Callable[[], None]:
    """Make a request with the RPC that a released engine expects, and return the function that cancels it. Event loop only."""
    if request.path is not DevicePath.STAGED:
        why = "it is older than this release, or its data port is unreachable"
        reply(Answer(error=ProtocolError(f"the sidecar at {address} has no direct path", where=_WHERE, why=why), may_retry=True))
        return lambda: None

    def finish(task: asyncio.Task[Answer]) -> None:
        _running.discard(task)
        error = CancelledByCallerError("the hand-off was cancelled", where=_WHERE) if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, KvferryError):
            log.error("internal error in a hand-off call", exc_info=error)
            error = ProtocolError("a hand-off request cannot be sent", where=_WHERE, why=repr(error))
        reply(task.result() if error is None else Answer(error=error.with_traceback(None)))

    with tracing.continue_from(request.trace):
        _running.add(task := asyncio.create_task(_call_released(partial(call, request.lead or address), request, ticket)))
    task.add_done_callback(finish)

    def cancel() -> None:
        task.get_loop().call_soon_threadsafe(task.cancel)

    return cancel


async def _call_released(
    call: Callable[[rpc.Rpc[Any, Any], Any, float], Awaitable[Any]], request: Request, ticket: Ticket | None
) -> Answer:
    name = request.name
    action = request.action
    seconds = request.seconds
    if request.local_rank is not None:
        first = request.first_block
        end = request.first_block + len(ticket.grant.blocks) if ticket else request.end_block
        version = request.weight_version
        is_abort = action is Action.DECLINE
        pull = Pull(name, request.local_rank, request.num_blocks, first, end, ticket, version, is_abort, request.note)
        pulled = await call(api.PULL, pull, seconds)
        return Answer(reports=(pulled.report,) if pulled.report else (), metadata=pulled.metadata)
    if action is Action.WATCH:
        return Answer(split_tokens=await call(api.AWAIT_PROMPT, name, seconds))
    if ticket is None:
        await call({Action.DECLINE: api.DECLINE, Action.RENEW: api.RENEW}.get(action, api.AWAIT_START), name, seconds)
        return Answer()
    segment = Segment(request.number, request.num_segments, request.num_cached, request.num_blocks)
    wanted = HandOver(
        name,
        ticket,
        request.early,
        request.part,
        request.digest,
        request.rank,
        request.dp_rank,
        request.reader,
        request.num_readers,
        request.is_redundant,
        request.num_missing,
        segment if request.num_segments else None,
        request.pieces,
    )
    return Answer(reports=(await call(api.HAND_OVER, wanted, seconds),))


async def _ask(rank: Rank, request: Request, ticket: Ticket | None) -> Answer:
    """Return a request's final answer, or raise its error. Cancellation cancels the request."""
    loop = asyncio.get_running_loop()
    answers: asyncio.Queue[Answer] = asyncio.Queue()

    def reply(answer: Answer) -> None:
        if answer.promised is None:
            loop.call_soon_threadsafe(answers.put_nowait, answer)

    cancel = rank.submit(request, ticket, reply)
    try:
        answer = await answers.get()
    except asyncio.CancelledError:
        cancel()
        raise
    if (error := answer.error) is not None:  # Others share the error, and a traceback would keep the block tables alive.
        raise type(error)(error.what, where=error.where, why=error.why, hint=error.hint, field=error.field)
    return answer


def _read_context(call: rpc.Call) -> dict[str, Any]:
    seconds = call.remaining_seconds()
    return {"seconds": _DEFAULT_SECONDS if seconds is None else seconds, "trace": tracing.get_headers() or None}
