"""Runs one rank's hand-offs on an event loop in a background thread.

The engine thread calls the synchronous methods a few times per step. During steps, only split prefill and idle steps block. vLLM
owns the blocks and keeps them until a hand-off is reported as finished, which happens only after no peer can access them.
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
from typing import Any, TypeVar

from kvferry import logs, tracing
from kvferry.clock import SystemClock
from kvferry.control import Empty, HandOver, OpenRank, PushOpen, Receive
from kvferry.errors import CancelledByCallerError, KvferryError, PeerUnavailableError
from kvferry.generation import WorkerLoad
from kvferry.handoff import HandoffReport, Ticket
from kvferry.keys import Fingerprint
from kvferry.node import WorkerInfo
from kvferry.priority import go_first
from kvferry.proto.codec import api, rpc
from kvferry.transfer.doorbell import Kind
from kvferry.types import BlockId, OwnerId, RequestId, decode_owner, prefill_owner
from kvferry.workers.attachment import Attachment
from kvferry.workers.vllm.connection import SidecarConnection
from kvferry.workers.vllm.endpoint import ConnectorEndpoint
from kvferry.workers.vllm.metadata import Load, StepPlan
from kvferry.workers.vllm.outgoing import Outgoing, Ring
from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.shards import HeadShards
from kvferry.workers.vllm.split_scheduler import SplitQuery
from kvferry.workers.vllm.split_worker import IncomingPrefix

__all__ = ["FinishedTransfers", "TransferAgent"]

log = logging.getLogger(__name__)

Q = TypeVar("Q")
A = TypeVar("A")

# The receiver enforces the deadline. The sender's call lasts longer, so its end proves that reading has stopped.
_GRACE_SECONDS = 30.0
_STOP_SECONDS = 2.0
# Timeout under concurrent dispatch, which includes the prefill. The router normally ends the request sooner.
_CONCURRENT_SECONDS = 300.0
# An engine that only waits for KV runs empty steps in a busy loop and takes CPU from prefill. Sleeping in them also delays new
# requests, so the sleep is no longer than a short step.
_IDLE_STEP_SECONDS = 0.005
# Stall timeout of split prefill, which blocks the whole step. Large models on CPUs need about a second per layer.
_LAYER_SECONDS = 10.0
# If a prefill engine dies under concurrent dispatch, the prompt may have crashed it. The router gets this long to abort the
# request before this engine recomputes the same prompt.
_CRASH_GRACE_SECONDS = 2.0


@dataclass(slots=True)
class FinishedTransfers:
    """Finished transfers, whose blocks no peer accesses any more.

    Attributes:
        failed: The requests in ``received`` whose KV is incomplete.
        num_loaded: Number of successful loads.
        reports: One report per shard received.
    """

    sent: set[RequestId] = field(default_factory=set)
    received: set[RequestId] = field(default_factory=set)
    failed: set[RequestId] = field(default_factory=set)
    num_loaded: int = 0
    reports: list[HandoffReport] = field(default_factory=list)


class TransferAgent:
    """Sends and receives the KV of one rank, between :meth:`start` and :meth:`close`.

    Args:
        worker: The rank's description, with the layout of one head shard.
        shards: The rank's head shards.
        groups: Number of layers in each KV cache group. By default, all layers form one group.
        local_rank: The rank's index among those that share its sidecar.
        wants_store: Whether to ask the sidecar for a store pool.
    """

    def __init__(
        self,
        settings: Settings,
        worker: WorkerInfo,
        shards: HeadShards = HeadShards(),  # noqa: B008 (frozen)
        groups: Sequence[int] = (),
        *,
        local_rank: int = 0,
        wants_store: bool = False,
    ) -> None:
        handlers: list[tuple[rpc.Rpc[Any, Any], rpc.Handler]] = [
            (api.HAND_OVER, self.hand_over),
            (api.DECLINE, self.decline),
            (api.AWAIT_PROMPT, self.await_prompt),
        ]
        rank = OpenRank("vllm", shards.rank, local_rank, shards.ranks, shards.own, wants_store)
        self.endpoint = ConnectorEndpoint(settings, rank, [handlers, [(api.GET_LOAD, self._get_load)]])
        self.num_requests = 0  # unfinished requests in the engine, updated with each step
        self.prefix = IncomingPrefix()
        self._settings = settings
        self._worker = worker
        self._shards = shards
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="kvferry", daemon=True)
        self._attaching: asyncio.Task[None] | None = None
        self._clock = SystemClock()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._lock = threading.Lock()  # Guards the fields below and the doorbell.
        self._progress = threading.Condition(self._lock)  # signalled when a load or split query finishes
        self.connection = SidecarConnection(self._loop, self._lock, self.prefix.give_up)
        self._outgoing = Outgoing(groups or (worker.layout.layers,), worker.layout.block_tokens, shards.own)
        self._querying: set[RequestId] = set()  # split queries in flight
        self._loading: set[RequestId] = set()
        self._aborted: set[RequestId] = set()  # loads whose request was aborted
        self._finished: set[RequestId] = set()  # finished requests whose blocks are kept for a peer
        self._kept: deque[tuple[float, RequestId]] = deque()  # their expiry times, oldest first
        self._ended = FinishedTransfers()
        self._split_points: dict[RequestId, int] = {}  # results of split queries, in tokens
        self._awaited: dict[RequestId, asyncio.Event] = {}  # transfer IDs that a peer requested before their prefill

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop, which runs until :meth:`close`."""
        return self._loop

    @property
    def address(self) -> str:
        """The HOST:PORT at which decode instances request this rank's KV. Empty while its sidecar is unavailable."""
        return self.endpoint.address if self.endpoint.is_direct or self._has_sidecar() else ""

    def start(self) -> None:
        """Start the thread and wait up to ``attach_seconds`` for the sidecar."""
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self._start(), self._loop).result()

    def close(self) -> None:
        """Detach from the sidecar, which aborts all hand-offs, and stop the thread."""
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
        seconds = self._settings.attach_seconds if self.connection.attachment else 0
        asyncio.run_coroutine_threadsafe(self._attach(seconds), self._loop).result()

    def begin(self, plan: StepPlan) -> None:
        """Offer the prompts that this step completes, and withdraw or decline those that are no longer needed."""
        with self._lock:
            for prompt in plan.prompts:
                if self._outgoing.is_wanted(prompt.request):  # Preemption freed the blocks that a peer is reading.
                    self._spawn(self._abort(prompt.request, prefill_owner))
                self._ended.sent.discard(prompt.request)
                started = self._awaited.pop(prompt.name, None)
                if started is not None:
                    self._loop.call_soon_threadsafe(started.set)
            for request in (*self._outgoing.begin(plan.prompts), *plan.unwanted):
                self._drop(request)
        for source in plan.declined:
            for address in source.addresses[self._shards.rank :: self._shards.ranks]:  # The source may have more ranks.
                self._spawn(self._decline(source.name, address))

    def load(self, loads: Collection[Load]) -> None:
        """Start receiving KV from prefill instances."""
        with self._lock:
            self._loading.update(load.request for load in loads)
        for load in loads:
            if load.in_step:
                self.prefix.begin(load)
            self._spawn(tracing.run_resumed("kv.load", load.request, self._load(load)))
        if self.connection.is_lost:  # The load would wait for the next step to move the KV, while this step waits for the load.
            self.prefix.give_up()

    def query_split_points(self, prompts: Collection[SplitQuery]) -> None:
        """Query prefill instances for their split points. Only rank 0 sends the queries."""
        if self._shards.rank == 0:
            with self._lock:
                self._querying.update(asked.request for asked in prompts)
            for asked in prompts:
                self._spawn(self._query_split_point(asked))

    def take_split_points(self) -> dict[RequestId, int]:
        """Return and clear the split points received, as the number of tokens that the prefill instance computes."""
        if not self._split_points:  # Avoid the lock in the common case.
            return {}
        with self._lock:
            points, self._split_points = self._split_points, {}
        return points

    def wait_for_layers(self, layers: float) -> None:
        """Block until ``layers`` layers of the split prefill's prefix have arrived, or its transfer has ended."""
        while (late := self.prefix.wait(layers, _LAYER_SECONDS)) is not None:
            fields = logs.shown(request=late, seconds=_LAYER_SECONDS)
            log.warning("split prefill timed out waiting for a layer; recomputing the prefix: %s", fields)
            self._spawn(self._abort(late, decode_owner))

    def take_lost(self) -> tuple[BlockId, ...]:
        """Wait for the split prefill's transfer to end, and return the blocks that the step read but that are incomplete."""
        if self.prefix:
            self.wait_for_layers(inf)
        lost = self.prefix.take_lost()
        return lost.blocks[lost.cached_tokens // self._worker.layout.block_tokens :] if lost else ()

    def layer_written(self, group: int = 0) -> None:
        """Report that the next layer of a group has been computed."""
        if not self._outgoing.ends_prompts:  # Avoid the lock in the common case.
            return
        with self._lock:
            self._ring(self._outgoing.layer_written(group))

    def end(self) -> None:
        """Report that the step has computed all layers."""
        with self._lock:
            self._ring(self._outgoing.end())

    def wait_for_loads(self) -> None:
        """Wait briefly for a pending load or split query. Return immediately if there is none."""
        with self._progress:
            if (self._loading or self._querying) and not (self._ended.received or self._split_points):
                self._progress.wait(_IDLE_STEP_SECONDS)

    def take_finished(self, finished: Collection[str]) -> FinishedTransfers:
        """Return and clear the finished transfers. ``finished`` lists the requests that vLLM finished since the last call."""
        with self._lock:
            for request in map(RequestId, finished):
                self._querying.discard(request)
                if request in self._outgoing:
                    self._finished.add(request)
                    self._kept.append((self._clock.now() + self._settings.keep_seconds, request))
                elif request in self._ended.sent:
                    self._finished.add(request)
                elif request in self._loading:
                    self._aborted.add(request)
                    self._spawn(self._abort(request, decode_owner))
            while self._kept and self._kept[0][0] <= self._clock.now():
                self._expire(self._kept.popleft()[1])
            sent = self._ended.sent & self._finished
            ended = replace(self._ended, sent=sent)
            self._finished -= sent
            self._ended = FinishedTransfers(sent=self._ended.sent - sent)
        return ended

    # --- the event loop -----------------------------------------------------------------------------------------------

    async def hand_over(self, request: HandOver, call: rpc.Call) -> HandoffReport:
        """Serve HandOver. If the caller disconnects, the transfer continues until its grant ends."""
        seconds = call.remaining_seconds() or self._settings.load_seconds
        if request.early:
            await self._wait_for_prefill(request.request, seconds)
            seconds = min(seconds, self._settings.load_seconds)
        sending = asyncio.ensure_future(self._send(request, seconds + _GRACE_SECONDS))
        self._track(sending)
        sending.add_done_callback(_retrieve_exception)
        return await asyncio.shield(sending)

    async def decline(self, name: RequestId, _: rpc.Call) -> Empty:
        """Serve Decline: release KV that no decode instance will request."""
        with self._lock:
            self._withdraw(name)
        return Empty()

    async def await_prompt(self, name: RequestId, call: rpc.Call) -> int:
        """Serve AwaitPrompt: return the split point once the last prefill step has started."""
        await self._wait_for_prefill(name, call.remaining_seconds() or self._settings.load_seconds)
        with self._lock:
            return self._outgoing.tokens(name)

    async def _get_load(self, _: Empty, __: rpc.Call) -> WorkerLoad:
        """Tell a draining sidecar how many requests are unfinished, and how many finished ones still offer their KV."""
        with self._lock:
            return WorkerLoad(self.num_requests, len(self._finished))

    def _has_sidecar(self) -> bool:
        return self.connection.attachment is not None and not self.connection.is_lost

    async def _call(self, address: str, method: rpc.Rpc[Q, A], request: Q, seconds: float) -> A:
        return await self.endpoint.call(address, method, request, seconds, has_sidecar=self._has_sidecar())

    def _run(self) -> None:
        go_first()
        self._loop.run_forever()

    async def _start(self) -> None:
        await self.endpoint.start()
        await self._attach(self._settings.attach_seconds)

    async def _attach(self, seconds: float) -> None:
        """Replace any attachment to the sidecar, and wait up to ``seconds`` for the new one."""
        if self._settings.socket_dir is None:
            return
        if self._attaching is not None:
            self._attaching.cancel()
            await asyncio.wait([self._attaching])
            await self.connection.detach()
        self._attaching = asyncio.ensure_future(
            self.connection.stay_attached(self._settings.socket_dir, self._worker, self.endpoint.open_pools)
        )
        self._track(self._attaching)
        attached = asyncio.ensure_future(self.connection.wait())
        done, _ = await asyncio.wait((self._attaching, attached), timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        attached.cancel()
        if not done:
            log.error("hand-offs are disabled until a daemon serves %s; check its --socket-dir", self._settings.socket_dir)

    async def _stop(self) -> None:
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.endpoint.close()

    async def _abort(self, request: RequestId, side: Callable[[RequestId], OwnerId]) -> None:
        """Ask the sidecar to abort a request's hand-offs. If that fails, the tasks that await them clean up."""
        for name in self._shards.names(request):
            await self.connection.release(side(name))

    async def _wait_for_prefill(self, name: RequestId, seconds: float) -> None:
        """Wait until the last prefill step of a transfer has started, unless it was declined.

        On timeout or cancellation the transfer is declined, because the peer does not retry.
        """
        with self._lock:
            if not self._outgoing.may_come(name):
                return
            started = self._awaited.setdefault(name, asyncio.Event())
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await started.wait()
        finally:
            if not started.is_set():
                with self._lock:
                    self._withdraw(name)

    async def _send(self, wanted: HandOver, seconds: float) -> HandoffReport:
        with self._lock:  # Keeps the engine from switching to a session whose doorbell does not know this push.
            attachment = self.connection.current()
            push, shard = attachment.new_push(), wanted.part - self._shards.first
            grant, size = wanted.ticket.grant, self._worker.layout.block_tokens
            num_cached = grant.cached_tokens // size
            num_missing = -(-grant.tokens // size) - num_cached
            request, blocks, written = self._outgoing.open(wanted.request, push, num_cached, num_missing, shard, wanted.digest)
            self._ring(written)
        owner = prefill_owner(self._shards.names(request)[shard])
        opening = PushOpen(push, owner, wanted.ticket, self._shards.blocks(blocks, shard))
        try:
            report = await attachment.push(opening, seconds)
        except KvferryError:  # Report the error now and clean up in the background.
            self._track(asyncio.ensure_future(self._end_failed(attachment, owner, request, shard)))
            raise
        self._sent(request, shard)
        return report

    async def _end_failed(self, attachment: Attachment, owner: OwnerId, request: RequestId, shard: int) -> None:
        await self.connection.await_quiescence(attachment, owner)
        self._sent(request, shard)

    def _sent(self, request: RequestId, shard: int) -> None:
        """Record that no peer reads this shard any more."""
        with self._lock:
            if self._outgoing.ended(request, shard):
                self._release(request)

    async def _load(self, load: Load) -> None:
        tasks = [asyncio.ensure_future(self._receive(load, shard)) for shard in range(self._shards.own)]
        try:
            await asyncio.gather(*tasks)
            error: Exception | None = None
        except Exception as caught:  # The engine waits for a result, whatever the failure.
            error = caught
            tracing.mark_failed(error)
            sources = {address for address, _ in self._shards.sources(load.source.addresses)}
            for source in sources:
                self._track(asyncio.ensure_future(self._decline(load.source.name, source)))
            if not all(task.done() for task in tasks):
                await self._abort(load.request, decode_owner)
                await asyncio.gather(*tasks, return_exceptions=True)
            is_peer_gone = isinstance(error, (PeerUnavailableError, CancelledByCallerError)) and self._has_sidecar()
            if is_peer_gone and load.source.early and not load.in_step and load.request not in self._aborted:
                await asyncio.sleep(_CRASH_GRACE_SECONDS)
            if load.request not in self._aborted:
                fields = logs.shown(request=load.request, source=", ".join(sorted(sources)), why=error)
                log.warning("hand-off failed; recomputing the prompt: %s", fields, exc_info=not isinstance(error, KvferryError))
        with self._lock:
            self._loading.discard(load.request)
            if error is None:
                self._ended.num_loaded += 1
            if not load.in_step:
                self._ended.received.add(load.request)
                if error is not None and load.request not in self._aborted:
                    self._ended.failed.add(load.request)
            self._aborted.discard(load.request)
            self._progress.notify()
        self.prefix.ended(load.request, failed=error is not None)

    async def _query_split_point(self, asked: SplitQuery) -> None:
        tokens, address = 0, asked.source.addresses[0]
        try:  # On failure the whole prompt is requested, and that hand-off reports the cause.
            tokens = await self._call(address, api.AWAIT_PROMPT, asked.source.name, _CONCURRENT_SECONDS)
        except KvferryError as error:
            log.debug("the prefill instance did not report its split point: %s", logs.shown(request=asked.request, why=error))
        finally:  # The request cannot be scheduled without a result.
            with self._lock:
                self._querying.discard(asked.request)
                self._split_points[asked.request] = tokens
                self._progress.notify()

    async def _receive(self, load: Load, shard: int) -> None:
        """Receive one head shard. On failure, raise only after no peer can write its blocks."""
        tokens = len(load.blocks) * self._worker.layout.block_tokens
        seconds = _CONCURRENT_SECONDS if load.source.early else self._settings.load_seconds
        name = self._shards.names(load.request)[shard]
        wanted = Receive(name, tokens, self._shards.blocks(load.blocks, shard), load.cached_tokens, seconds)
        attachment = self.connection.current()
        refusals: list[KvferryError] = []
        calls: list[asyncio.Task[None]] = []
        try:
            async with aclosing(rpc.stream(attachment.channel, api.RECEIVE, wanted, None, attachment.daemon)) as tickets:
                async for ticket in tickets:  # One ticket; the stream ends when all pages have arrived.
                    calls.append(asyncio.ensure_future(self._request_shard(load, shard, ticket, seconds, refusals)))
                    self._track(calls[-1])
                    if load.in_step:
                        self._track(asyncio.ensure_future(self.prefix.follow(attachment, load.request, ticket.grant)))
        except Exception as error:
            for task in calls:
                task.cancel()  # The prefill instance may still be waiting for the prompt.
            await self.connection.await_quiescence(attachment, decode_owner(name))
            if refusals and isinstance(error, KvferryError):
                raise refusals[0] from None
            raise

    async def _request_shard(self, load: Load, shard: int, ticket: Ticket, seconds: float, refusals: list[KvferryError]) -> None:
        """Request one shard from the prefill instance. On failure, append the error to ``refusals`` and revoke the grant."""
        address, theirs = self._shards.sources(load.source.addresses)[shard]
        wanted = HandOver(load.source.name, ticket, load.source.early, theirs, load.digest)
        try:
            report = await self._call(address, api.HAND_OVER, wanted, seconds)
        except KvferryError as error:
            refusals.append(error)
            await self.connection.release(decode_owner(ticket.grant.request))
        else:
            with self._lock:
                self._ended.reports.append(report)

    def _expire(self, request: RequestId) -> None:
        if request in self._outgoing and self._outgoing.close(request):
            fields = logs.shown(request=request, seconds=self._settings.keep_seconds)
            log.warning("releasing KV that no decode instance requested in time: %s", fields)
            self._release(request)

    async def _decline(self, name: RequestId, address: str) -> None:
        """Tell a prefill instance to release a prompt's KV. If the call fails, it does so after ``keep_seconds``."""
        with suppress(KvferryError):
            await self._call(address, api.DECLINE, name, self._settings.load_seconds)

    def _withdraw(self, name: RequestId) -> None:
        """Withdraw a transfer, whether or not its prefill has started."""
        request = self._outgoing.find(name)
        if request is not None:
            self._drop(request)
            return
        self._outgoing.decline(name)
        started = self._awaited.pop(name, None)
        if started is not None:
            started.set()  # Wake the waiter so that it fails.

    def _drop(self, request: RequestId) -> None:
        """Stop offering a request's KV. Hand-offs in flight run to their end."""
        if self._outgoing.close(request):
            self._release(request)

    def _release(self, request: RequestId) -> None:
        self._outgoing.forget(request)
        self._ended.sent.add(request)

    def _ring(self, rings: Iterable[Ring]) -> None:
        """Write doorbell records. If the ring is full they are lost, and the hand-off fails at its deadline."""
        if self.connection.attachment is None:
            return
        ring = self.connection.attachment.doorbell.ring
        for push, pages in rings:
            if pages is None:
                ring(push, 0, 0, 0, 0, Kind.LAST)
            else:
                ring(push, pages.first_layer, pages.layers, pages.first_token, pages.tokens, Kind.PAGES)

    def _spawn(self, work: Coroutine[Any, Any, object]) -> None:
        """Start a task from any thread."""
        self._loop.call_soon_threadsafe(lambda: self._track(asyncio.ensure_future(work)))

    def _track(self, task: asyncio.Task[Any]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _retrieve_exception(task: asyncio.Task[Any]) -> None:
    """Mark a task's exception as retrieved, so that asyncio does not log it after the caller has disconnected."""
    if not task.cancelled():
        task.exception()
