"""The event loop of one rank's connector, in a thread of its own: tied to the daemon, asked for prompts by other engines, asking
them.

The engine's thread calls the plain methods, once or a few times a step. None of them waits, but for the beginning of a prompt
whose end the step computes, and for news where it computes nothing. The blocks of a prompt are vLLM's: it keeps them until the
hand-off's end is reported, which is when no peer can write or read them any more.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Iterable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any

import grpc.aio

from kvferry import logs
from kvferry.clock import SystemClock
from kvferry.control import Empty, HandOver, PushOpen, Receive
from kvferry.errors import KvferryError
from kvferry.handoff import HandoffReport, Ticket
from kvferry.keys import Fingerprint
from kvferry.node import WorkerInfo
from kvferry.priority import go_first
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.transfer.doorbell import Kind
from kvferry.types import BlockId, OwnerId, RequestId, decode_owner, prefill_owner
from kvferry.workers.attachment import Attachment
from kvferry.workers.vllm.beginning import Beginning
from kvferry.workers.vllm.orders import Load, Orders
from kvferry.workers.vllm.outgoing import Outgoing, Ring
from kvferry.workers.vllm.parts import Parts
from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.sharing import Asked
from kvferry.workers.vllm.tie import Tie

__all__ = ["Carrier", "Ended"]

log = logging.getLogger(__name__)

# The receiving side ends a hand-off at its deadline. The sender's call lasts longer, so that its end says that nobody reads.
_GRACE_SECONDS = 30.0
_STOP_SECONDS = 2.0
# For a prompt that is still being computed, however long that takes; who asks both engines at once ends the request before.
_EARLY_SECONDS = 300.0
# An engine that only waits for prompts asks for them in one step after the other, and takes time from those that compute them.
# With steps that wait, an answer of 16 tokens to a prompt of 300 took 88 ms instead of 95, and 75 instead of 83 (by hand, two
# runs on two cores). A new request waits with such a step, so it is no longer than a short one that computes.
_IDLE_STEP_SECONDS = 0.005
# All requests of an engine wait with a step that waits for a layer. Long steps of large models on CPUs take a second a layer.
_LAYER_SECONDS = 10.0
# Longer than any request. An engine that starts again usually has another address.
_IDLE_SECONDS = 2 * _EARLY_SECONDS


@dataclass(slots=True)
class Ended:
    """Requests whose blocks no peer touches any more. ``failed``: those of ``received`` whose prompt has not come, or not all of
    it; ``came``: how many others have; ``reports``: of all hand-offs that went through."""

    sent: set[RequestId] = field(default_factory=set)
    received: set[RequestId] = field(default_factory=set)
    failed: set[RequestId] = field(default_factory=set)
    came: int = 0
    reports: list[HandoffReport] = field(default_factory=list)


class Carrier:
    """The hand-offs of one rank of an engine, from :meth:`start` to :meth:`close`. ``worker`` says what it is, with the layout
    that ``parts`` make of its KV cache; ``groups``: how many layers each has, where they are not all in one."""

    def __init__(
        self,
        settings: Settings,
        worker: WorkerInfo,
        parts: Parts = Parts(),  # noqa: B008 (frozen)
        groups: Sequence[int] = (),
    ) -> None:
        self.address = ""  # HOST:PORT, once it has started
        self.beginning = Beginning()
        self._settings = settings
        self._worker = worker
        self._parts = parts
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="kvferry", daemon=True)
        self._server: grpc.aio.Server
        self._attaching: asyncio.Task[None] | None = None
        self._clock = SystemClock()
        self._peers = Channels(self._clock, _IDLE_SECONDS)
        self._tasks: set[asyncio.Task[Any]] = set()
        self._lock = threading.Lock()  # guards what follows, and the doorbell
        self._news = threading.Condition(self._lock)  # of prompts that the engine waits for
        self.tie = Tie(self._loop, self._lock, self.beginning.give_up)
        self._outgoing = Outgoing(groups or (worker.layout.layers,), worker.layout.block_tokens, parts.own)
        self._asked: set[RequestId] = set()  # of which it is being found out how much others compute
        self._loading: set[RequestId] = set()
        self._left: set[RequestId] = set()  # those of them whose client has left
        self._finished: set[RequestId] = set()  # by the engine, their blocks kept for a peer
        self._kept: deque[tuple[float, RequestId]] = deque()  # the same, and until when
        self._ended = Ended()
        self._told: dict[RequestId, int] = {}  # how much of their prompts others compute
        self._awaited: dict[RequestId, asyncio.Event] = {}  # by a peer that has asked early, by the prompt's name

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop, which runs until :meth:`close`."""
        return self._loop

    def start(self) -> None:
        """Serve other engines, and look for the daemon; returns when it is there, or is not within ``attach_seconds``."""
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self._start(), self._loop).result()

    def close(self) -> None:
        """Leave the daemon, which gives up every hand-off, and end the thread."""
        if self._thread.is_alive():
            asyncio.run_coroutine_threadsafe(self._stop(), self._loop).result()
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(_STOP_SECONDS)
        if not self._loop.is_running():
            self._loop.close()

    # --- the engine's thread ------------------------------------------------------------------------------------------

    def change_fingerprint(self, fingerprint: Fingerprint) -> None:
        """Attach to the sidecar again under a new fingerprint, and withdraw all KV that was computed under the old one."""
        with self._lock:
            for request in self._outgoing.requests:
                self._drop(request)
        self._worker = replace(self._worker, fingerprint=fingerprint)
        seconds = self._settings.attach_seconds if self.tie.attachment else 0
        asyncio.run_coroutine_threadsafe(self._attach(seconds), self._loop).result()

    def begin(self, orders: Orders) -> None:
        """A step begins."""
        with self._lock:
            for prompt in orders.prompts:
                if self._outgoing.is_wanted(prompt.request):  # a preemption took the blocks that a peer is reading
                    self._spawn(self._let_go(prompt.request, prefill_owner))
                self._ended.sent.discard(prompt.request)
                begun = self._awaited.pop(prompt.name, None)
                if begun is not None:
                    self._loop.call_soon_threadsafe(begun.set)
            for request in (*self._outgoing.begin(orders.prompts), *orders.unwanted):
                self._drop(request)
        for source in orders.declined:
            for address in source.addresses[self._parts.rank :: self._parts.ranks]:  # it may have more ranks than this engine
                self._spawn(self._decline(source.name, address))

    def load(self, loads: Collection[Load]) -> None:
        """Bring these prompts here."""
        with self._lock:
            self._loading.update(load.request for load in loads)
        for load in loads:
            if load.in_step:
                self.beginning.begin(load)
            self._spawn(self._load(load))
        if self.tie.is_lost:  # before the beginning was known, which would wait for the next step, and that for it
            self.beginning.give_up()

    def ask(self, prompts: Collection[Asked]) -> None:
        """Find out how much of these other engines compute; :meth:`take_told` will tell. One rank asks for all."""
        if self._parts.rank == 0:
            with self._lock:
                self._asked.update(asked.request for asked in prompts)
            for asked in prompts:
                self._spawn(self._ask_how_much(asked))

    def take_told(self) -> dict[RequestId, int]:
        """How many tokens of their prompts other engines compute, for requests of which they have said so since the last call."""
        if not self._told:  # as after most steps
            return {}
        with self._lock:
            told, self._told = self._told, {}
        return told

    def wait_for_layers(self, layers: float) -> None:
        """Return when so many layers are there of the prompt whose end this step computes, or no more will come."""
        while (late := self.beginning.wait(layers, _LAYER_SECONDS)) is not None:
            told = logs.shown(request=late, seconds=_LAYER_SECONDS)
            log.warning("split prefill timed out waiting for a layer; recomputing the prefix: %s", told)
            self._spawn(self._let_go(late, decode_owner))

    def take_lost(self) -> tuple[BlockId, ...]:
        """Blocks that the step has read, to which the beginning of a prompt has not come, or not all of it."""
        if self.beginning:
            self.wait_for_layers(inf)
        lost = self.beginning.take_lost()
        return lost.blocks[lost.cached_tokens // self._worker.layout.block_tokens :] if lost else ()

    def layer_written(self, group: int = 0) -> None:
        """The next layer of a group is in the blocks."""
        if not self._outgoing.ends_prompts:  # as in most steps
            return
        with self._lock:
            self._ring(self._outgoing.layer_written(group))

    def end(self) -> None:
        """The step is over."""
        with self._lock:
            self._ring(self._outgoing.end())

    def wait_for_prompts(self) -> None:
        """Return when there is something to take, soon at the latest; at once where nothing is to come."""
        with self._news:
            if (self._loading or self._asked) and not (self._ended.received or self._told):
                self._news.wait(_IDLE_STEP_SECONDS)

    def take_ended(self, finished: Collection[str]) -> Ended:
        """What has ended since the last call; ``finished``: requests that the engine is through with since then."""
        with self._lock:
            for request in map(RequestId, finished):
                self._asked.discard(request)
                if request in self._outgoing:
                    self._finished.add(request)
                    self._kept.append((self._clock.now() + self._settings.keep_seconds, request))
                elif request in self._ended.sent:
                    self._finished.add(request)
                elif request in self._loading:
                    self._left.add(request)
                    self._spawn(self._let_go(request, decode_owner))
            while self._kept and self._kept[0][0] <= self._clock.now():
                self._expire(self._kept.popleft()[1])
            sent = self._ended.sent & self._finished
            ended = replace(self._ended, sent=sent)
            self._finished -= sent
            self._ended = Ended(sent=self._ended.sent - sent)
        return ended

    # --- the event loop -----------------------------------------------------------------------------------------------

    async def hand_over(self, request: HandOver, call: rpc.Call) -> HandoffReport:
        """Serves other engines. The hand-off goes on when the caller leaves: its grant ends it then."""
        seconds = call.remaining_seconds() or self._settings.load_seconds
        if request.early:
            await self._begun(request.request, seconds)
            seconds = min(seconds, self._settings.load_seconds)
        sending = asyncio.ensure_future(self._send(request, seconds + _GRACE_SECONDS))
        self._track(sending)
        sending.add_done_callback(_hear)
        return await asyncio.shield(sending)

    async def decline(self, name: RequestId, _: rpc.Call) -> Empty:
        """Serves other engines, and routers."""
        with self._lock:
            self._turn_down(name)
        return Empty()

    async def await_prompt(self, name: RequestId, call: rpc.Call) -> int:
        """Serves other engines."""
        await self._begun(name, call.remaining_seconds() or self._settings.load_seconds)
        with self._lock:
            return self._outgoing.tokens(name)

    def _run(self) -> None:
        go_first()
        self._loop.run_forever()

    async def _start(self) -> None:
        calls: list[tuple[rpc.Rpc[Any, Any], rpc.Handler]] = [
            (api.HAND_OVER, self.hand_over),
            (api.DECLINE, self.decline),
            (api.AWAIT_PROMPT, self.await_prompt),
        ]
        self._server = await rpc.new_server([calls])
        self.address = rpc.bind(self._server, self._settings.listen, "")
        await self._server.start()
        await self._attach(self._settings.attach_seconds)

    async def _attach(self, seconds: float) -> None:
        """Replace any attachment to the sidecar, and wait up to ``seconds`` for the new one."""
        if self._settings.socket_dir is None:
            return
        if self._attaching is not None:
            self._attaching.cancel()
            await asyncio.wait([self._attaching])
            await self.tie.detach()
        self._attaching = asyncio.ensure_future(self.tie.keep(self._settings.socket_dir, self._worker))
        self._track(self._attaching)
        attached = asyncio.ensure_future(self.tie.wait())
        done, _ = await asyncio.wait((self._attaching, attached), timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        attached.cancel()
        if not done:
            log.error("hand-offs are disabled until a daemon serves %s; check its --socket-dir", self._settings.socket_dir)

    async def _stop(self) -> None:
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._peers.close()
        if hasattr(self, "_server"):
            await self._server.stop(0)

    async def _let_go(self, request: RequestId, side: Callable[[RequestId], OwnerId]) -> None:
        """Have the daemon end the hand-offs of a prompt. Where it does not, whoever waits for their ends sees to it."""
        for name in self._parts.names(request):
            await self.tie.release(side(name))

    async def _begun(self, name: RequestId, seconds: float) -> None:
        """Wait until this engine has begun with the end of a prompt; at once where it never will, or has.

        A peer that gives up before that does not ask again.
        """
        with self._lock:
            if not self._outgoing.may_come(name):
                return
            begun = self._awaited.setdefault(name, asyncio.Event())
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await begun.wait()
        finally:
            if not begun.is_set():
                with self._lock:
                    self._turn_down(name)

    async def _send(self, wanted: HandOver, seconds: float) -> HandoffReport:
        with self._lock:  # which the engine needs too, to take another attachment, whose doorbell does not know the number
            attachment = self.tie.current()
            push, part = attachment.new_push(), wanted.part - self._parts.first
            grant, size = wanted.ticket.grant, self._worker.layout.block_tokens
            there = grant.cached_tokens // size
            lacks = -(-grant.tokens // size) - there
            request, blocks, written = self._outgoing.open(wanted.request, push, there, lacks, part, wanted.digest)
            self._ring(written)
        owner = prefill_owner(self._parts.names(request)[part])
        opening = PushOpen(push, owner, wanted.ticket, self._parts.blocks(blocks, part))
        try:
            report = await attachment.push(opening, seconds)
        except KvferryError:  # the caller need not wait
            self._track(asyncio.ensure_future(self._end_failed(attachment, owner, request, part)))
            raise
        self._sent(request, part)
        return report

    async def _end_failed(self, attachment: Attachment, owner: OwnerId, request: RequestId, part: int) -> None:
        await self.tie.untouched(attachment, owner)
        self._sent(request, part)

    def _sent(self, request: RequestId, part: int) -> None:
        """No peer reads this part of a prompt any more."""
        with self._lock:
            if self._outgoing.ended(request, part):
                self._give_back(request)

    async def _load(self, load: Load) -> None:
        parts = [asyncio.ensure_future(self._receive(load, part)) for part in range(self._parts.own)]
        try:
            await asyncio.gather(*parts)
            error: Exception | None = None
        except Exception as caught:  # the task's edge: the engine waits for its end, whatever it is
            error = caught
            sources = {address for address, _ in self._parts.sources(load.source.addresses)}
            for source in sources:
                self._track(asyncio.ensure_future(self._decline(load.source.name, source)))
            if not all(part.done() for part in parts):
                await self._let_go(load.request, decode_owner)
                await asyncio.gather(*parts, return_exceptions=True)
            if load.request not in self._left:
                told = logs.shown(request=load.request, source=", ".join(sorted(sources)), why=error)
                log.warning("hand-off failed; recomputing the prompt: %s", told, exc_info=not isinstance(error, KvferryError))
        with self._lock:
            self._loading.discard(load.request)
            if error is None:
                self._ended.came += 1
            if not load.in_step:
                self._ended.received.add(load.request)
                if error is not None and load.request not in self._left:
                    self._ended.failed.add(load.request)
            self._left.discard(load.request)
            self._news.notify()
        self.beginning.ended(load.request, failed=error is not None)

    async def _ask_how_much(self, asked: Asked) -> None:
        tokens, address = 0, asked.source.addresses[0]
        try:  # where it does not say so, the prompt is asked for as a whole, and that tells what is wrong
            tokens = await rpc.call(
                self._peers.to(address), api.AWAIT_PROMPT, asked.source.name, _EARLY_SECONDS, f"engine at {address}"
            )
        except KvferryError as error:
            log.debug("the prefill instance did not report its split point: %s", logs.shown(request=asked.request, why=error))
        finally:  # the request waits for this
            with self._lock:
                self._asked.discard(asked.request)
                self._told[asked.request] = tokens
                self._news.notify()

    async def _receive(self, load: Load, part: int) -> None:
        """Returns when one of our parts of the prompt is in its blocks; raises why not, once no peer can write there."""
        tokens = len(load.blocks) * self._worker.layout.block_tokens
        seconds = _EARLY_SECONDS if load.source.early else self._settings.load_seconds
        name = self._parts.names(load.request)[part]
        wanted = Receive(name, tokens, self._parts.blocks(load.blocks, part), load.cached_tokens, seconds)
        attachment = self.tie.current()
        refusals: list[KvferryError] = []
        asking: list[asyncio.Task[None]] = []
        try:
            async with aclosing(rpc.stream(attachment.channel, api.RECEIVE, wanted, None, attachment.daemon)) as tickets:
                async for ticket in tickets:  # the one; the stream ends when the pages are in
                    asking.append(asyncio.ensure_future(self._ask(load, part, ticket, seconds, refusals)))
                    self._track(asking[-1])
                    if load.in_step:
                        self._track(asyncio.ensure_future(self.beginning.follow(attachment, load.request, ticket.grant)))
        except Exception as error:
            for task in asking:
                task.cancel()  # that engine may be waiting too
            await self.tie.untouched(attachment, decode_owner(name))
            if refusals and isinstance(error, KvferryError):
                raise refusals[0] from None
            raise

    async def _ask(self, load: Load, part: int, ticket: Ticket, seconds: float, refusals: list[KvferryError]) -> None:
        """Have one of our parts of the prompt sent; where that fails, say why in ``refusals`` and take the grant back."""
        address, theirs = self._parts.sources(load.source.addresses)[part]
        wanted = HandOver(load.source.name, ticket, load.source.early, theirs, load.digest)
        await self._peers.close_idle(())
        try:
            report = await rpc.call(self._peers.to(address), api.HAND_OVER, wanted, seconds, f"engine at {address}")
        except KvferryError as error:
            refusals.append(error)
            await self.tie.release(decode_owner(ticket.grant.request))
        else:
            with self._lock:
                self._ended.reports.append(report)

    def _expire(self, request: RequestId) -> None:
        if request in self._outgoing and self._outgoing.close(request):
            told = logs.shown(request=request, seconds=self._settings.keep_seconds)
            log.warning("releasing KV that no decode instance requested in time: %s", told)
            self._give_back(request)

    async def _decline(self, name: RequestId, address: str) -> None:
        """Where the engine does not hear it, it keeps the prompt for ``keep_seconds``."""
        with suppress(KvferryError):
            await rpc.call(self._peers.to(address), api.DECLINE, name, self._settings.load_seconds, f"engine at {address}")

    def _turn_down(self, name: RequestId) -> None:
        """Nobody will ask for that prompt, whether it is here already or not."""
        request = self._outgoing.find(name)
        if request is not None:
            self._drop(request)
            return
        self._outgoing.decline(name)
        begun = self._awaited.pop(name, None)
        if begun is not None:
            begun.set()  # it will not

    def _drop(self, request: RequestId) -> None:
        """Nobody will ask for it; where somebody has, its hand-off ends by itself."""
        if self._outgoing.close(request):
            self._give_back(request)

    def _give_back(self, request: RequestId) -> None:
        self._outgoing.forget(request)
        self._ended.sent.add(request)

    def _ring(self, rings: Iterable[Ring]) -> None:
        """A full doorbell loses pages, and the hand-off's deadline then ends it."""
        if self.tie.attachment is None:
            return
        ring = self.tie.attachment.doorbell.ring
        for push, pages in rings:
            if pages is None:
                ring(push, 0, 0, 0, 0, Kind.LAST)
            else:
                ring(push, pages.first_layer, pages.layers, pages.first_token, pages.tokens, Kind.PAGES)

    def _spawn(self, work: Coroutine[Any, Any, object]) -> None:
        """From any thread."""
        self._loop.call_soon_threadsafe(lambda: self._track(asyncio.ensure_future(work)))

    def _track(self, task: asyncio.Task[Any]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _hear(task: asyncio.Task[Any]) -> None:
    """Why it failed is known to its caller, or to nobody, where that has left; asyncio would log it as a defect."""
    if not task.cancelled():
        task.exception()
