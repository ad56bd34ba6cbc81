"""Runs the sidecar's half of the engine in the rank, over the released Receive and Push RPCs.

This serves released sidecars and the connector's ``listen`` setting. A failure that the sidecar does not confirm ends the
session and is never reported, so the blocks stay held until the rank has left that session's memory.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial

from kvferry.control import PushOpen, Receive
from kvferry.errors import KvferryError, PeerUnavailableError, ProtocolError
from kvferry.handoff import Ticket
from kvferry.proto.codec.handoff import CallPeer, submit_released
from kvferry.transfer.exchange.driver import Exchange, OnPushed, Run
from kvferry.transfer.exchange.messages import FromRank, Reply, Request, ToRank
from kvferry.transfer.exchange.reading import WHERE
from kvferry.transfer.exchange.sends import Record, StartPush
from kvferry.transfer.send.doorbell import Kind
from kvferry.types import BlockId, OwnerId, RequestId, decode_owner, prefill_owner
from kvferry.workers.attachment import Attachment
from kvferry.workers.handoff.link import Link
from kvferry.workers.session.tasks import Tasks, gather_or_cancel

__all__ = ["LocalLink"]

# The receiver enforces the deadline. The sender's call lasts longer, so its end proves that reading has stopped.
_GRACE_SECONDS = 30.0
_ABORT_SECONDS = 0.1
_FULL_RING_SECONDS = 0.001


@dataclass(slots=True)
class _Push:
    abort: Callable[[KvferryError], None]
    layers: asyncio.Queue[int] = field(default_factory=asyncio.Queue)

    def feed(self, num_layers: int) -> None:
        self.layers.put_nowait(num_layers)


class LocalLink:
    """A link to an ``exchange`` on the rank's own event loop."""

    def __init__(
        self,
        attachment: Attachment,
        tasks: Tasks,
        call: CallPeer,
        max_staged: int,
        num_shards: int,
        on_messages: Callable[[Link, Sequence[ToRank]], None],
    ) -> None:
        self._loop = tasks.loop
        self._port = _Port(attachment, tasks, call, partial(on_messages, self))
        self.exchange = Exchange(
            attachment.attached.address, attachment.attached.layout, max_staged, num_shards, self._port, self._port
        )
        self.disconnect = self._port.disconnect

    def send(self, messages: Sequence[FromRank]) -> None:
        self._loop.call_soon_threadsafe(self.exchange.receive, messages)

    def revoke(self, key: int) -> None:
        """Do nothing. This process confirms transfers itself, and handles the withdrawal first."""

    def close(self) -> None:
        self._port.is_closed = True
        self.exchange.close(PeerUnavailableError("the engine has no sidecar attached", where=WHERE))


class _Port:
    def __init__(self, attachment: Attachment, tasks: Tasks, call: CallPeer, deliver: Callable[[Sequence[ToRank]], None]) -> None:
        self.is_closed = False
        self._attachment = attachment
        self._tasks = tasks
        self._call = call
        self._deliver = deliver

    def send(self, messages: Sequence[ToRank]) -> None:
        if not self.is_closed:
            self._tasks.loop.call_soon(self._deliver, messages)

    def is_revoked(self, key: int) -> bool:
        return self.is_closed

    def disconnect(self) -> None:
        self._tasks.submit(self._attachment.channel.close())

    def record(self, record: Record) -> None:
        """Do nothing, because the sidecar records each Push."""

    def call(self, address: str, request: Request, ticket: Ticket | None, reply: Reply) -> Callable[[], object]:
        return submit_released(self._call, address, request, ticket, reply)

    def open_grant(
        self,
        wanted: Receive,
        on_open: Callable[[Ticket], None],
        on_end: Callable[[KvferryError | None], None],
        on_device: bool = False,
        on_progress: Callable[[int], None] | None = None,
        view: int = 0,
    ) -> Callable[[], object]:
        """A rank uses no direct path over this link, so ``on_device`` is never set. The RPC reports no progress."""

        async def receive() -> None:
            async with aclosing(self._attachment.receive(wanted)) as tickets:
                async for ticket in tickets:  # There is one. The stream ends when the grant does.
                    on_open(ticket)
            on_end(None)

        return self._start(decode_owner(wanted.request), receive, on_end)

    def start_push(self, order: StartPush, on_end: OnPushed, run: Run) -> _Push:
        attachment = self._attachment
        grant = order.ticket.grant
        number = attachment.new_push()
        blocks = tuple(map(BlockId, order.blocks))
        owner = prefill_owner(RequestId(f"{grant.request}#{number}"))
        opening = PushOpen(number, owner, order.ticket, blocks, order.namespace, from_device=order.from_device)

        async def ring(*record: int) -> None:
            while not attachment.doorbell.ring(number, *record):  # noqa: ASYNC110 - a full ring has no wake-up
                await asyncio.sleep(_FULL_RING_SECONDS)

        async def ring_all() -> None:
            num_sent = 0
            while num_sent < attachment.attached.layout.layers:
                if (num_ready := await push.layers.get()) > num_sent:
                    await ring(
                        num_sent, num_ready - num_sent, grant.cached_tokens, grant.tokens - grant.cached_tokens, Kind.PAGES
                    )
                    num_sent = num_ready
            await ring(0, 0, 0, 0, Kind.LAST)

        async def send() -> None:
            report, _ = await gather_or_cancel([attachment.push(opening, order.seconds + _GRACE_SECONDS), ring_all()])
            on_end(report, None)

        abort = self._start(owner, send, partial(on_end, None))
        push = _Push(lambda _: abort())
        return push

    def _start(
        self, owner: OwnerId, transfer: Callable[[], Awaitable[None]], on_error: Callable[[KvferryError], None]
    ) -> Callable[[], None]:
        """Run the grant or push of ``owner``, and return the thread-safe function that aborts it."""

        async def release() -> bool:
            try:
                await self._attachment.release(owner)
            except KvferryError:
                await self._attachment.channel.close()
                return False
            return True

        async def run() -> None:
            try:
                await transfer()
            except KvferryError as error:
                if await release():
                    on_error(error)
            except ValueError as error:  # The call was never made, because a client chose a name that is not valid Unicode.
                on_error(ProtocolError("a hand-off request cannot be encoded", where=WHERE, why=str(error)))

        async def abort() -> None:
            while not running.done() and await release():  # A release can overtake the call.
                await asyncio.wait([running], timeout=_ABORT_SECONDS)

        running = self._tasks.spawn(run())
        return lambda: self._tasks.submit(abort())
