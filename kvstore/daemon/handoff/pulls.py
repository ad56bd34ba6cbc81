"""Carries *pulls*, which request blocks from another sidecar's cache, on the channel that also carries hand-off requests.

An invalid or failed pull gets an error as its answer, and never closes the channel.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from kvferry.common import tracing
from kvferry.errors import InternalError, KvferryError, ProtocolError
from kvferry.handoff import Grant, HandoffReport, Ticket
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.proto.codec.handoff import join_ticket
from kvferry.proto.codec.shared import read_keys, read_name
from kvferry.transfer.exchange.messages import Message

log = logging.getLogger(__name__)

PART_KEYS = 1 << 14
"""The maximum number of keys of one kind in a message, about 300 KB. A longer message would delay hand-off requests."""
_MAX_KEYS = 1 << 18


class StorePull(Struct, frozen=True, omit_defaults=True):
    """Asks a pool what it has of a prefix or of some values, and to send it if a grant comes with the request.

    The pool fills the whole grant, or sends nothing.

    Attributes:
        seconds: The timeout of the transfer.
        keys: The blocks to send, in the grant's order. A prefix may go on beyond the grant, to learn how much more the pool has.
        heads: The first key of each value, if values are wanted. Without ``keys``, the pool chooses those that it has.
        max_blocks: The limit on the blocks of the values that the pool chooses.
        is_background: Whether no request waits for the blocks.
        saved_seconds: The prefill time that each block saves, if known. The pool reads its disk only if that takes less.
        idle_seconds: How long the reader waits without progress, or 0 if it only has a deadline.
    """

    seconds: float
    keys: tuple[BlockKey, ...] = ()
    namespace: Namespace = NO_NAMESPACE
    heads: tuple[BlockKey, ...] = ()
    max_blocks: int = 0
    is_background: bool = False
    saved_seconds: float | None = None
    idle_seconds: float = 0.0


class PullPart(Message, frozen=True, tag=42):
    """Carries leading keys of the long pull ``id``, ahead of its :class:`PullCall`. The parts of two pulls never alternate."""

    id: int
    keys: tuple[BlockKey, ...]


class PullCall(Message, frozen=True, tag=40):
    """Carries a pull to the pool ``route`` of a sidecar. ``trace`` has W3C headers, and the rest is as in ``Call``."""

    id: int
    route: str
    pull: StorePull
    grant: Grant | None = None
    pool: bytes = b""
    trace: dict[str, str] | None = None


class PullAnswer(Message, frozen=True, tag=41):
    """The outcome of a pull.

    Attributes:
        num_found: How many of the requested leading blocks the pool has.
        keys: The keys of the values that the pool has chosen, each beginning with its head.
        report: Set if the pool has filled the grant.
    """

    num_found: int = 0
    keys: tuple[BlockKey, ...] = ()
    report: HandoffReport | None = None
    error: KvferryError | None = None
    id: int = 0


OnSent: TypeAlias = Callable[[PullAnswer], None]
"""Receives the answer to a pull as soon as its blocks have arrived, on any thread."""
ServePull: TypeAlias = Callable[[str, StorePull, Ticket | None, OnSent], Awaitable[PullAnswer]]
"""Serves a pull from the pool with the given name. Raises KvferryError."""


class ServedPulls:
    """The pulls that one peer has in flight here. ``send`` writes to its channel from any thread. Event loop only."""

    def __init__(self, serve: ServePull, send: Callable[[list[PullAnswer]], None]) -> None:
        self._serve = serve
        self._send = send
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._long_id = 0
        self._leading_keys: list[BlockKey] = []

    def __len__(self) -> int:
        return len(self._tasks)

    def add_part(self, part: PullPart) -> None:
        if part.id != self._long_id:
            self._long_id = part.id
            self._leading_keys = []
        if len(self._leading_keys) <= _MAX_KEYS:  # Otherwise the pull will be refused.
            self._leading_keys += part.keys

    def start(self, call: PullCall) -> None:
        if call.id == self._long_id:
            call = replace(call, pull=replace(call.pull, keys=(*self._leading_keys, *call.pull.keys)))
            self._leading_keys = []
        if call.id in self._tasks:
            self._send([PullAnswer(error=ProtocolError(f"pull {call.id} is already in flight"), id=call.id)])
            return
        task = self._tasks[call.id] = asyncio.create_task(self._answer(call))
        task.add_done_callback(partial(self._tasks.pop, call.id))

    def cancel(self, number: int) -> None:
        if (task := self._tasks.get(number)) is not None:
            task.cancel()

    def close(self) -> None:
        for task in self._tasks.values():
            task.cancel()

    async def _answer(self, call: PullCall) -> None:
        is_answered = False

        def reply(answer: PullAnswer) -> None:
            nonlocal is_answered
            if not is_answered:
                is_answered = True
                self._send([replace(answer, id=call.id)])

        try:
            _validate(call.pull)
            ticket = join_ticket(call.grant, call.pool) if call.grant else None
            with tracing.start_server("Pull", call.trace, {}) if call.trace else tracing.NO_SPAN:
                reply(await self._serve(call.route, call.pull, ticket, reply))
        except KvferryError as error:
            reply(PullAnswer(error=error))
        except Exception as error:  # The peer waits for an answer, whatever has failed.
            log.exception("unexpected error while serving a pull")
            reply(PullAnswer(error=InternalError("the pull has failed", why=repr(error))))


def _validate(pull: StorePull) -> None:
    """Raise ProtocolError unless a peer's pull is within the limits."""
    if not 0 < len(pull.keys) + len(pull.heads) <= _MAX_KEYS:
        raise ProtocolError("the pull is invalid", why=f"it must have 1 to {_MAX_KEYS} keys")
    if not 0 <= pull.max_blocks <= PART_KEYS:
        raise ProtocolError("the pull is invalid", why=f"its answer may have at most {PART_KEYS} keys")
    if not (pull.seconds >= 0 and pull.idle_seconds >= 0):
        raise ProtocolError("the pull is invalid", why="its timeouts must not be negative")
    try:
        read_keys(pull.keys + pull.heads)
        read_name(pull.namespace)
    except ValueError as error:
        raise ProtocolError("the pull is invalid", why=str(error)) from error
