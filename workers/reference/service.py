"""The worker's gRPC service, which submits router requests to the engine, starts hand-offs and streams tokens back.

Each call has a listener that forwards events from the engine thread to the event loop. Page notifications bypass the loop: the
engine thread rings the daemon's doorbell directly, so a busy loop cannot delay a transfer.
"""

from __future__ import annotations

import asyncio
from array import array
from collections import OrderedDict
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from kvferry.common import tracing
from kvferry.common.protocol.generation import Token, WorkerLoad
from kvferry.common.waiting import shield
from kvferry.control import DecodeWork, Empty, PrefillOutput, PrefillWork, PromptKeys, PushOpen
from kvferry.errors import (
    CancelledByCallerError,
    InvalidRequestError,
    KvferryError,
    OverloadedError,
    PeerUnavailableError,
    Stage,
    Where,
)
from kvferry.handoff import HandoffReport, PagesReady
from kvferry.keys import BlockKey, block_keys
from kvferry.proto.codec import api, rpc
from kvferry.transfer.plan import require_same_fingerprint
from kvferry.transfer.send.doorbell import Kind
from kvferry.types import BlockId, OwnerId, RequestId, Role, decode_owner, is_probe, prefill_owner
from kvferry.workers.attachment import Attachment

if TYPE_CHECKING:
    from kvferry.workers.reference.engine import Engine

_MAX_TOKENS = 1 << 20  # 4 MiB of token IDs, or eight 128K-token prompts


class Prompts:
    """The token IDs of recent prompts, for ``kvferry blocks explain``. The oldest are dropped beyond ``most_tokens`` in total."""

    def __init__(self, most_tokens: int = _MAX_TOKENS) -> None:
        self._max_tokens = most_tokens
        self._num_tokens = 0
        self._prompts: OrderedDict[RequestId, array[int]] = OrderedDict()

    def remember(self, request: RequestId, token_ids: Sequence[int]) -> None:
        """Record a request's prompt, unless it is already recorded or is a health probe."""
        if request in self._prompts or is_probe(request):
            return
        self._prompts[request] = array("I", token_ids)
        self._num_tokens += len(token_ids)
        while self._num_tokens > self._max_tokens:
            self._num_tokens -= len(self._prompts.popitem(last=False)[1])

    def keys(self, wanted: PromptKeys) -> tuple[BlockKey, ...]:
        """Compute a recorded prompt's block keys for the given namespace, fingerprint and block size.

        Raises:
            InvalidRequestError: The request is not on record.
        """
        prompt = self._prompts.get(wanted.request)
        if prompt is None:
            raise InvalidRequestError(
                f"no prompt is recorded for {wanted.request}", why="it is too old, or another worker served it", field="request"
            )
        return tuple(block_keys(wanted.namespace, wanted.fingerprint, wanted.block_tokens, prompt))


class WorkerService:
    """Implements the worker RPCs. Prefill and Decode fail with PeerUnavailableError while no daemon is attached."""

    def __init__(self, role: Role) -> None:
        self._engine: Engine | None = None
        self._attachment: Attachment | None = None
        self._prompts = Prompts()

    def attach(self, engine: Engine, attachment: Attachment) -> None:
        self._engine = engine
        self._attachment = attachment

    def detach(self) -> None:
        self._attachment = None

    def handlers(self) -> rpc.Handlers:
        """Return the RPC handler table for :func:`kvferry.proto.codec.rpc.new_server`."""
        return [
            (api.PREFILL, self.prefill),
            (api.DECODE, self.decode),
            (api.GET_LOAD, self.load),
            (api.GET_PROMPT_KEYS, self.prompt_keys),
        ]

    async def load(self, _: Empty, __: rpc.Call) -> WorkerLoad:
        return self._engine.load() if self._engine is not None else WorkerLoad(0, 0)

    async def prompt_keys(self, wanted: PromptKeys, _: rpc.Call) -> tuple[BlockKey, ...]:
        return self._prompts.keys(wanted)

    async def prefill(self, work: PrefillWork, call: rpc.Call) -> AsyncIterator[PrefillOutput]:
        """Yield the first token, then the hand-off report if there is a ticket. Blocks are released however the call ends."""
        engine, attachment = self._require_attached(Stage.PREFILL)
        if work.fingerprint is not None:  # The router's record of this address may describe a previous model.
            require_same_fingerprint(engine.fingerprint, work.fingerprint, "the router", Stage.PREFILL)
        self._prompts.remember(work.request, work.token_ids)
        tracing.remember(prefill_owner(work.request), tracing.get_headers())
        listener = _CallListener(attachment)
        push = None
        if work.ticket is not None:
            push = listener.start_push(
                PushOpen(attachment.new_push(), prefill_owner(work.request), work.ticket), _remaining(call)
            )
        try:
            engine.prefill(work, listener)
            token, cached_tokens = await listener.token()
            yield PrefillOutput(token, cached_tokens)
            if push is not None and token.finish is None:
                yield PrefillOutput(await push, cached_tokens)
        finally:
            # Cancel the sequence before any await, because this task can be cancelled during cleanup too.
            _cancel_sequence(engine, prefill_owner(work.request), Stage.PREFILL)
            if push is not None:
                push.cancel()
                await asyncio.gather(push, return_exceptions=True)

    async def decode(self, work: DecodeWork, call: rpc.Call) -> AsyncIterator[Token]:
        """Wait for the prompt's KV to arrive, then yield the tokens that follow the prefill's token."""
        engine, attachment = self._require_attached(Stage.DECODE)
        self._prompts.remember(work.request, work.token_ids[: work.prompt_tokens])
        listener = _CallListener(attachment)
        submitted = False
        try:
            blocks = await attachment.await_grant(work.grant, work.epoch, _remaining(call))
            self._require_attached(Stage.DECODE)  # Shutdown may have begun during the wait, after which no new step may start.
            engine.decode(work, blocks, listener)
            submitted = True
            while True:
                token, _ = await listener.token()
                yield token
                if token.finish is not None:
                    return
        finally:
            if submitted:
                _cancel_sequence(engine, decode_owner(work.request), Stage.DECODE)
            else:
                await shield(asyncio.create_task(_release_unused(attachment, work)))

    def _require_attached(self, stage: Stage) -> tuple[Engine, Attachment]:
        if self._engine is None or self._attachment is None:
            raise PeerUnavailableError(
                "the worker is not attached to a sidecar",
                where=Where(stage=stage),
                why="the sidecar connection is down",
                hint="Retry. The worker reattaches automatically.",
            )
        return self._engine, self._attachment


class _CallListener:
    """The listener for one RPC. It queues tokens on the event loop and, in a hand-off, notifies the daemon of written pages.

    The request's ``max_tokens`` bounds the queue.
    """

    def __init__(self, attachment: Attachment) -> None:
        self._loop = asyncio.get_running_loop()
        self._attachment = attachment
        self._push: int | None = None  # the push whose pages are announced
        self._tokens: asyncio.Queue[tuple[Token, int] | Exception] = asyncio.Queue()
        self._allocated = asyncio.Event()

    def on_blocks(self, blocks: Sequence[BlockId]) -> None:
        self._call_soon(self._allocated.set)

    def on_pages(self, pages: PagesReady) -> None:
        self._ring(pages.first_layer, pages.layers, pages.first_token, pages.tokens, Kind.PAGES)

    def on_token(self, token: Token, cached_tokens: int) -> None:
        self._ring(0, 0, 0, 0, Kind.LAST)
        self._call_soon(self._tokens.put_nowait, (token, cached_tokens))

    def on_error(self, error: KvferryError) -> None:
        self._call_soon(self._tokens.put_nowait, error)

    async def token(self) -> tuple[Token, int]:
        """Wait for the next token and return it with the cached prompt token count. Raises the error that ended the request."""
        item = await self._tokens.get()
        if isinstance(item, Exception):
            raise item
        return item

    def start_push(self, opening: PushOpen, timeout: float) -> asyncio.Task[HandoffReport]:
        """Run the hand-off once blocks are allocated. If it fails before the first token, :meth:`token` raises its error."""

        async def push() -> HandoffReport:
            await self._allocated.wait()
            try:
                return await self._attachment.push(opening, timeout)
            except Exception as error:
                self._tokens.put_nowait(error)
                raise

        self._push = opening.push
        return asyncio.create_task(push())

    def _ring(self, *record: int) -> None:
        """Announce pages. A full ring fails the request, because the shared engine thread must not block."""
        if self._push is not None and not self._attachment.doorbell.ring(self._push, *record):
            self._push = None
            self.on_error(
                OverloadedError(
                    "the sidecar is not consuming page notifications",
                    where=Where(stage=Stage.HANDOFF, peer=self._attachment.daemon),
                    why="its doorbell is full",
                    hint="Retry on another worker. The sidecar is stopped or starved of CPU.",
                )
            )

    def _call_soon(self, *call: object) -> None:
        with suppress(RuntimeError):  # The loop is closed because the process is shutting down.
            self._loop.call_soon_threadsafe(*call)  # type: ignore[arg-type]


async def _release_unused(attachment: Attachment, work: DecodeWork) -> None:
    """Release any blocks that the daemon assigned to this worker just as the Decode call was cancelled."""
    with suppress(PeerUnavailableError):  # Losing the daemon releases the blocks anyway.
        await attachment.release(decode_owner(work.request))


def _cancel_sequence(engine: Engine, owner: OwnerId, stage: Stage) -> None:
    """Cancel the sequence of an RPC that has ended, which releases its blocks."""
    engine.cancel(owner, CancelledByCallerError("the call ended", where=Where(stage=stage)))


def _remaining(call: rpc.Call) -> float:
    return max(rpc.get_timeout(call), 0.001)
