"""The connector's tie to the store: a daemon of its own, whose pool keeps the blocks of prompts for all engines of the model.

The engine's KV cache lies elsewhere, so blocks are copied between the two. For as long as a request runs, the store holds what it
had of its prompt, and room for the rest: a block is copied there at the end of the step that fills it, and can be found then.
Without the store, or where that has no room, prompts are computed as ever.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Coroutine, Iterable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
import numpy.typing as npt

from kvferry import logs
from kvferry.control import Acquire, Empty, Seal
from kvferry.errors import DeadlineExceededError, KvferryError, PeerUnavailableError
from kvferry.keys import BlockKey, Fingerprint, block_keys
from kvferry.layout import Axis, Layout
from kvferry.node import WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.types import BlockId, RequestId, prefill_owner
from kvferry.workers.attachment import Attachment, keep_attached
from kvferry.workers.vllm.events import Change, Known, StoredBlock, blocks_of
from kvferry.workers.vllm.prefixes import Find, Part, StoreOrders

__all__ = ["NOTHING_FETCHED", "Fetched", "PromptStore", "pages_of"]

log = logging.getLogger(__name__)

R = TypeVar("R")
Pages = npt.NDArray[np.uint8]
"""[layers, blocks, bytes of a layer's part of a block], where they lie."""

# The store may bring blocks from its disk or its neighbours first, and gives that up after 4 s.
_CALL_SECONDS = 6.0
# As long as an idle step waits for prompts (carrier.py). The store answers from memory in a millisecond or two.
_SETTLE_SECONDS = 0.005
_FOLLOW_AGAIN_SECONDS = 1.0


def pages_of(memory: npt.NDArray[np.uint8], layout: Layout) -> Pages:
    """The pages of a pool that lies at the start of ``memory``."""
    sizes = {Axis.LAYER: layout.layers, Axis.BLOCK: layout.blocks}
    outer = [axis for axis in layout.order if axis in sizes]
    pages = memory[: layout.pool_bytes].reshape(*(sizes[axis] for axis in outer), -1)
    return pages if outer[0] is Axis.LAYER else pages.swapaxes(0, 1)


@dataclass(frozen=True, slots=True)
class Fetched:
    """Requests whose blocks have come from the store; or, where they are in ``lost``, have not."""

    requests: frozenset[RequestId] = frozenset()
    lost: frozenset[RequestId] = frozenset()


NOTHING_FETCHED = Fetched()


@dataclass(slots=True)
class _Held:
    """A prompt's blocks in the store, by its keys. The first ``written`` have their content, the first ``stored`` can be found.
    ``named``: as events have them."""

    keys: list[BlockKey]
    blocks: tuple[BlockId, ...]
    written: int
    named: tuple[StoredBlock, ...]
    stored: int = 0


class PromptStore:
    """The engine's thread calls the plain methods; only :meth:`keep` takes as long as copying does.

    ``worker``: what the store is told of who uses it; ``loop``: runs its calls; ``copying`` is held while a page is copied, and
    is to be held by whoever moves the KV cache. ``follows``: somebody wants to know what is stored.
    """

    def __init__(
        self,
        socket_dir: Path,
        worker: WorkerInfo,
        loop: asyncio.AbstractEventLoop,
        copying: threading.Lock,
        *,
        follows: bool = False,
    ) -> None:
        self._socket_dir = socket_dir
        self._worker = worker
        self._loop = loop
        self._copying = copying
        self._lock = threading.Lock()  # guards what engine and loop tell each other
        self._tie: Attachment | None = None
        self._pages: Pages | None = None  # of the store
        self._engine: Pages | None = None
        self._held: dict[RequestId, _Held] = {}
        self._found: dict[RequestId, int | None] = {}
        self._fetched: set[RequestId] = set()
        self._lost: set[RequestId] = set()
        self._follows = follows
        self._known = Known()
        self._is_followed = False  # the store says what it evicts
        self._following: asyncio.Task[None] | None = None
        self._calls: dict[RequestId, asyncio.Task[None]] = {}  # the last of each request: they come one after the other
        self._attached = asyncio.Event()
        self._attaching: asyncio.Task[None]
        loop.call_soon_threadsafe(self._attach)

    @property
    def is_there(self) -> bool:
        """Whether the store serves this engine at present."""
        return self._tie is not None

    def close(self) -> None:
        """Leave the store, which lets go of what it held for this engine."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._cancel)

    def change_weights(self, fingerprint: Fingerprint) -> None:
        """Retract the KV events of the old weights, and attach to the store again if the fingerprint has changed with them."""
        asyncio.run_coroutine_threadsafe(self._change_weights(fingerprint), self._loop).result()

    def refuse(self, orders: StoreOrders) -> None:
        """Fail the lookups and copies of a step that was planned for other weights. Their requests go on without the store."""
        fetches = {part.request for part in orders.fetches}
        with self._lock:
            self._fetched |= fetches
            self._lost |= fetches
        for request in (*fetches, *(find.request for find in orders.finds), *(part.request for part in orders.keeps)):
            self._is_lost(request)

    def use(self, memory: npt.NDArray[np.uint8]) -> None:
        """The engine's KV cache lies there from now on. Called with ``copying`` held."""
        self._engine = pages_of(memory, self._worker.layout)

    def find(self, wanted: Iterable[Find]) -> None:
        """Ask for these prompts; :meth:`take_found` will tell."""
        for find in wanted:
            self._call(find.request, self._find(find))

    def fetch(self, parts: Iterable[Part]) -> None:
        """Fill the engine's blocks with what is stored; :meth:`take_fetched` will tell."""
        for part in parts:
            self._call(part.request, self._fetch(part))

    def keep(self, parts: Iterable[Part]) -> None:
        """Store these blocks, which the engine has filled. They may change when this returns."""
        for part in parts:
            blocks = self._copy(part, to_engine=False)
            if blocks is None:
                self._is_lost(part.request)
            elif blocks:
                self._call(part.request, self._seal(part, blocks))

    def let_go(self, requests: Iterable[RequestId]) -> None:
        """These requests are over."""
        for request in requests:
            self._call(request, self._release(request))

    def take_found(self) -> dict[RequestId, int | None]:
        """How many blocks of a prompt are stored, for each that was asked for and answered since the last call.

        None where the store does not hold it: there was no room, or it is gone.
        """
        with self._lock:
            found, self._found = self._found, {}
        return found

    def take_fetched(self) -> Fetched:
        """What :meth:`fetch` has done since the last call."""
        with self._lock:
            fetched = Fetched(frozenset(self._fetched), frozenset(self._lost))
            self._fetched, self._lost = set(), set()
        return fetched

    def take_changes(self) -> tuple[Change, ...]:
        """What has come to the store and gone from it since the last call, of the blocks that :meth:`find` has named."""
        with self._lock:
            return self._known.take()

    def settle(self) -> None:
        """Return when the store has answered all calls, soon at the latest, where somebody wants to know what is stored.

        A step that computes nothing may be the last for long, and what came after it would be told with the next.
        """
        if self._follows:
            asyncio.run_coroutine_threadsafe(self._settled(), self._loop).result()

    # --- the event loop -----------------------------------------------------------------------------------------------

    async def _settled(self) -> None:
        if self._calls:
            await asyncio.wait(self._calls.values(), timeout=_SETTLE_SECONDS)

    def _attach(self) -> None:
        self._attached.clear()
        self._attaching = asyncio.create_task(self._keep_attached())

    def _cancel(self) -> None:
        self._attaching.cancel()
        if self._following is not None:
            self._following.cancel()

    async def _change_weights(self, fingerprint: Fingerprint) -> None:
        if self._calls:
            await asyncio.wait(self._calls.values(), timeout=_CALL_SECONDS)
        with self._lock:
            self._known.lost()
        if fingerprint == self._worker.fingerprint:
            return
        seconds = _CALL_SECONDS if self.is_there else 0
        self._cancel()
        await self._leave()  # does not yield, so copying stops before the store sees the attachment end
        await asyncio.wait([self._attaching])
        self._worker = replace(self._worker, fingerprint=fingerprint)
        self._attach()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._attached.wait(), seconds)

    async def _keep_attached(self) -> None:
        try:
            await keep_attached(self._socket_dir, self._worker, self._on_attached, self._on_lost)
        except KvferryError as error:
            log.error("the KV store is disabled because its daemon refused this engine: %s", error)

    async def _on_attached(self, attachment: Attachment) -> None:
        with self._copying:
            self._tie, self._pages = attachment, pages_of(attachment.arena.array, attachment.attached.layout)
        self._attached.set()
        self._is_followed = self._follows
        if self._follows:
            self._following = asyncio.create_task(self._follow(attachment))

    async def _follow(self, tie: Attachment) -> None:
        """Hear what the store evicts, for as long as it is there."""
        try:
            while True:
                async with aclosing(rpc.stream(tie.channel, api.AWAIT_EVICTIONS, Empty(), None, tie.daemon)) as evictions:
                    async for keys in evictions:
                        self._hear(keys)
                await asyncio.sleep(_FOLLOW_AGAIN_SECONDS)
        except PeerUnavailableError:
            pass  # the attachment ends too, and tells of it
        except KvferryError as error:
            log.warning("KV events omit the store, because its daemon does not report evictions: %s", error)
            self._is_followed = False
            with self._lock:
                self._known.lost()

    def _hear(self, evicted: Sequence[BlockKey]) -> None:
        """The first time nothing is named, and all may be gone that no request holds."""
        held = {key for prompt in self._held.values() for key in prompt.keys[: prompt.stored]}
        with self._lock:
            self._known.evicted(evicted or self._known.keys, held)

    async def _on_lost(self, _: PeerUnavailableError) -> None:
        await self._leave()

    async def _find(self, find: Find) -> None:
        worker, tie, stored = self._worker, self._tie, None
        try:
            if tie is None:
                return
            extra_keys = [find.weights.encode()] if find.weights else []
            keys = block_keys(find.namespace, worker.fingerprint, worker.layout.block_tokens, find.token_ids, extra_keys)
            got = await self._ask(tie, api.ACQUIRE, Acquire(prefill_owner(find.request), tuple(keys), len(keys), find.namespace))
            with self._copying:
                if got is not None and self._tie is tie:
                    stored = got.cached_blocks
                    held = self._held[find.request] = _Held(keys, got.blocks, stored, blocks_of(find))
                    self._has(held, stored)
        finally:  # the request waits for this
            with self._lock:
                self._found[find.request] = stored

    async def _fetch(self, part: Part) -> None:
        come: tuple[BlockId, ...] | None = None
        try:
            come = await asyncio.to_thread(self._copy, part, to_engine=True)
        finally:  # the request waits for this
            if come is None:
                self._is_lost(part.request)
            with self._lock:
                self._fetched.add(part.request)
                if come is None:
                    self._lost.add(part.request)

    def _is_lost(self, request: RequestId) -> None:
        """The store does not hold it any more: without this the engine would ask for it again."""
        with self._lock:
            self._found[request] = None

    async def _seal(self, part: Part, blocks: tuple[BlockId, ...]) -> None:
        tie, held = self._tie, self._held.get(part.request)
        if tie is None or held is None:
            return
        end = part.first + len(part.blocks)
        keys = held.keys[end - len(blocks) : end]
        answer = await self._ask(tie, api.SEAL, Seal(prefill_owner(part.request), blocks, tuple(keys)))
        if answer is not None and self._tie is tie and end - len(blocks) <= held.stored:
            self._has(held, end)

    def _has(self, held: _Held, blocks: int) -> None:
        """So many of a prompt's blocks can be found now."""
        if self._is_followed:
            with self._lock:
                self._known.stored(held.keys[held.stored : blocks], held.named[held.stored : blocks])
        held.stored = blocks

    async def _release(self, request: RequestId) -> None:
        with self._copying:
            self._held.pop(request, None)
        if self._tie is not None:
            await self._ask(self._tie, api.RELEASE, prefill_owner(request))

    async def _ask(self, tie: Attachment, method: rpc.Rpc[Any, R], request: object) -> R | None:
        """None where the store refuses, or is gone. One that does not answer is left, as nobody knows what it will still do."""
        try:
            return await rpc.call(tie.channel, method, request, _CALL_SECONDS, tie.daemon)
        except DeadlineExceededError:
            await self._leave()  # before it hears of it and gives the blocks to others
            await tie.channel.close()
        except KvferryError as error:
            log.debug("the KV store refused a request: %s", logs.shown(method=method.method, why=error))
        return None

    async def _leave(self) -> None:
        """Once this returns, nothing is copied to or from the store's memory."""
        with self._copying:
            tie, self._tie, self._pages = self._tie, None, None
            self._held.clear()
        with self._lock:
            self._known.lost()
        if tie is not None:
            tie.arena.close()

    def _copy(self, part: Part, *, to_engine: bool) -> tuple[BlockId, ...] | None:
        """Copy the blocks one by one, one way or the other: the store's that were; None where it does not hold all any more.

        What it has already is not copied there again: the store of another rank had less.
        """
        copied: list[BlockId] = []
        for place, ours in enumerate(part.blocks, part.first):
            with self._copying:
                held = self._held.get(part.request)
                if held is None or self._pages is None or self._engine is None:
                    return None
                theirs, is_stored = held.blocks[place], place < held.written
                if place > held.written or (to_engine and not is_stored):
                    return None
                if to_engine:
                    self._engine[:, ours] = self._pages[:, theirs]
                elif is_stored:
                    continue
                else:
                    self._pages[:, theirs] = self._engine[:, ours]
                    held.written += 1
            copied.append(theirs)
        return tuple(copied)

    def _call(self, request: RequestId, call: Coroutine[Any, Any, None]) -> None:
        """From any thread: after the request's other calls."""

        async def in_turn(before: asyncio.Task[None] | None) -> None:
            if before is not None:
                await before
            try:
                await call
            except Exception:  # the task's edge: the request's next calls are to come all the same
                log.exception("KV store call failed: %s", logs.shown(request=request))

        def begin() -> None:
            task = self._calls[request] = asyncio.ensure_future(in_turn(self._calls.get(request)))
            task.add_done_callback(over)

        def over(task: asyncio.Task[None]) -> None:
            if self._calls.get(request) is task:
                del self._calls[request]

        self._loop.call_soon_threadsafe(begin)
