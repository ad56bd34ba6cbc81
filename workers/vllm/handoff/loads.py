"""Receives the KV that vLLM's scheduler has planned to load, and reports to the engine thread when each load has ended."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from queue import Empty, SimpleQueue
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from kvferry.common import logs, tracing
from kvferry.errors import CancelledByCallerError, KvferryError, LayoutMismatchError, PeerUnavailableError
from kvferry.handoff import HandoffReport
from kvferry.layout import Layout
from kvferry.transfer.exchange.messages import Decline, Send
from kvferry.transfer.exchange.reading import WHERE, is_peer_abort
from kvferry.types import RequestId
from kvferry.workers.device.base import DeviceEvent
from kvferry.workers.handoff.credits import BlockCredits, Credits, Sources, choose_segment
from kvferry.workers.handoff.receiver import Demand, Incoming, to_watches
from kvferry.workers.handoff.routes import Routes, plan_routes
from kvferry.workers.vllm.handoff.checksums import explain_missing_checksums, request_checksums
from kvferry.workers.vllm.handoff.device_cache import DeviceCache
from kvferry.workers.vllm.metadata import Load, LoadHold
from kvferry.workers.vllm.packing.packer import PackedCredits
from kvferry.workers.vllm.sidecar.runtime import CONCURRENT_SECONDS, Runtime
from kvferry.workers.vllm.topology import Topology

log = logging.getLogger(__name__)

# If a prefill engine dies while a decode request waits for its running prefill, the prompt may have crashed it. The router gets
# this long to abort the request before this engine recomputes the same prompt.
_CRASH_GRACE_SECONDS = 2.0
# When a client leaves, the prefill instance withdraws the KV before the abort has passed through this instance's API server. The
# abort gets this long to arrive, so that the prompt is neither recomputed nor counted as lost.
_ABORT_GRACE_SECONDS = 1.0
# The longest request ID that is sent to a sidecar. Longer ones keep their last characters, which vLLM makes unique.
_MAX_REQUEST_ID = 200


@dataclass(slots=True)
class FinishedTransfers:
    """The hand-offs that have ended on one rank. No peer accesses their blocks any more, except those in ``held``.

    Attributes:
        failed: The requests in ``received`` whose KV is incomplete.
        num_loaded: Number of successful loads.
        reports: The transfer statistics, such as bytes and seconds, of each batch of blocks from each prefill rank.
        held: The blocks of failed loads that a peer may still write. The scheduler must take references on them before vLLM frees
            them, and keeps those until the rank reports that the writes have ended.
        checksums: The prefill instance's KV checksums, for the requests in ``received`` that needed and got them.
        first_tokens: Each successful load that came with metadata, and that metadata, which encodes the first sampled token.
    """

    sent: set[RequestId] = field(default_factory=set)
    received: set[RequestId] = field(default_factory=set)
    failed: set[RequestId] = field(default_factory=set)
    num_loaded: int = 0
    reports: list[HandoffReport] = field(default_factory=list)
    held: list[LoadHold] = field(default_factory=list)
    checksums: dict[RequestId, bytes] = field(default_factory=dict)
    first_tokens: list[tuple[Load, bytes]] = field(default_factory=list)


class _Loading(Struct, eq=False):
    """The state of an incoming hand-off.

    Attributes:
        parts: The transfer of the KV, and then that of its checksums, if they are needed.
    """

    load: Load
    span: tracing.OpenSpan | None
    parts: Sequence[Incoming] = ()
    checksums: bytes = b""
    first_token: bytes = b""
    error: Exception | None = None
    is_aborted: bool = False
    is_preempted: bool = False
    # Whether the load has failed while the peer's GPU may still write its blocks, which must therefore stay allocated.
    is_held: bool = False
    has_ended: bool = False
    awaits_abort: bool = False  # Whether it has failed, but is not reported until it is aborted or its grace period ends.

    def done(self) -> bool:
        """Return whether nothing writes the load's blocks any more."""
        return self.has_ended


def _list_route_fields(layout: Layout, topology: Topology, tp_size: int, pp_size: int) -> list[dict[str, Any]]:
    """Return the fields that address each of this rank's requests to a prefill engine of these sizes."""
    mapping = Routes(layout.total_heads, tp_size, layout.tp_size)
    routes = plan_routes(mapping, layout.tp_rank, topology.pp_rank, topology.pp_size, pp_size)
    return [route._asdict() for route in routes]


class Loads:
    """Runs one rank's incoming hand-offs.

    The engine thread calls the public methods. ``cache`` is None if the KV cache is in the sidecar's shared memory.
    """

    def __init__(
        self,
        runtime: Runtime,
        cache: DeviceCache | None,
        layout: Layout,
        topology: Topology,
    ) -> None:
        self._runtime = runtime
        self._engine = runtime.engine
        self._cache = cache
        self._layout = layout
        self._topology = topology
        self._find_routes = lru_cache(partial(_list_route_fields, layout, topology))
        self._loading: dict[RequestId, _Loading] = {}
        # Passes ended loads to the engine thread as (load, whether it succeeded, whether vLLM must recompute the prompt).
        self._ended = SimpleQueue[tuple[_Loading, bool, bool]]()

    @property
    def is_pending(self) -> bool:
        return bool(self._loading)

    def wait(self, seconds: float) -> None:
        """Block for up to ``seconds``, until a load has ended.

        If possible, this thread handles the sidecar's messages meanwhile, so that no other has to be woken for them.
        """
        shared = self._engine.shared
        if shared is not None and shared.read_until(self._ended.qsize, seconds):
            return
        try:
            outcome = self._ended.get(timeout=seconds)
        except Empty:
            return
        self._ended.put(outcome)

    @property
    def has_ended(self) -> bool:
        return not self._ended.empty()

    def note_step(self) -> None:
        """Record a device event just before the kernels of a non-empty engine step are queued.

        A KV transfer that may safely run in parallel with the step waits for this event, instead of waiting for the step to
        finish.
        """
        if self._cache is not None:
            self._cache.step_start = self._cache.copier.device.record_event()

    def start(self, loads: Collection[Load]) -> None:
        """Start receiving KV from prefill instances."""
        queued = self._cache.copier.device.record_event() if self._cache is not None else None
        step_start = self._cache.step_start if self._cache is not None else None
        with self._engine.batch:
            for load in loads:
                loading = self._loading[load.request] = _Loading(load, tracing.open_span("kv.load", load.request))
                after = step_start if load.overlaps_step and step_start is not None else queued
                # Planning a load that reshards KV is slow, so it runs on the event loop instead of the engine thread.
                if load.source.sharding or (self._cache is not None and self._cache.is_packed):
                    self._runtime.loop.call_soon_threadsafe(self._prepare, loading, after, self._plan_packed)
                else:
                    self._prepare(loading, after, self._plan_blocks)

    def abort(self, request: RequestId, error: KvferryError) -> None:
        if (loading := self._loading.get(request)) is not None:
            self._engine.run(self._fail, loading, error)

    def preempt(self, request: RequestId) -> None:
        """Fail a load for which a pause waits, and report that without a grace period."""
        if (loading := self._loading.get(request)) is not None:
            loading.is_preempted = True
            self.abort(request, CancelledByCallerError("the engine was paused during the load", where=WHERE))

    def take_finished(self, finished: Collection[str], sent: set[RequestId]) -> FinishedTransfers:
        """Return the KV transfers that have ended since the last call.

        Args:
            finished: The requests that vLLM has finished. If one is still receiving KV, that transfer is aborted.
            sent: The requests whose outgoing transfers have ended, which are included in the result.
        """
        for request in map(RequestId, finished):
            if (loading := self._loading.get(request)) is not None:
                loading.is_aborted = True
                self.abort(request, CancelledByCallerError("the load was aborted", where=WHERE))
        ended = FinishedTransfers(sent, set(), set(), 0, [], [], {})
        while not self._ended.empty():
            loading, is_loaded, has_failed = self._ended.get()
            ended.num_loaded += is_loaded
            if loading.checksums:
                ended.checksums[loading.load.request] = loading.checksums
            if is_loaded and loading.first_token:
                ended.first_tokens.append((loading.load, loading.first_token))
            for part in loading.parts:
                ended.reports += part.reports
            if loading.is_held and self._cache is not None:
                load = loading.load
                hold = LoadHold(load.request, self._topology.rank, load.blocks[load.cached_tokens // self._layout.block_tokens :])
                self._cache.hold_until(hold, [loading])
                ended.held.append(hold)
            ended.received.add(loading.load.request)
            ended.failed.update([loading.load.request] * has_failed)
        return ended

    def _prepare(
        self, loading: _Loading, after: DeviceEvent | None, make_plan: Callable[[Load, Send], tuple[Credits, Sources]]
    ) -> None:
        load = loading.load
        source = loading.load.source
        is_staged = self._cache is not None
        request = Send(
            source.name,
            dp_rank=source.dp_rank or 0,
            early=source.early,
            digest=load.digest,
            seconds=CONCURRENT_SECONDS if source.early and not is_staged else self._runtime.load_seconds,
            trace=loading.span.headers if loading.span else None,
        )
        num_missing = len(load.blocks) - load.cached_tokens // self._layout.block_tokens
        peer = source.addresses, source.dp_rank
        demand = Demand(request, peer, num_missing, load.namespace, load.num_tokens)
        parts = []
        try:
            plan, sources = make_plan(load, request)
            name = RequestId(load.request[-_MAX_REQUEST_ID:])
            watched = to_watches(sources, seconds=CONCURRENT_SECONDS) if source.early else ()
            on_end = partial(self._end_part, loading)
            on_held = partial(self._hold, loading)
            parts.append(Incoming(name, plan, watched, after, on_end, on_held=on_held, demand=demand, unannounced=sources))
        except Exception as error:  # noqa: BLE001 - vLLM waits for a result, whatever the failure
            loading.error = error
        self._engine.run(self._begin, loading, parts)

    def _plan_blocks(self, load: Load, request: Send) -> tuple[Credits, Sources]:
        layout = self._layout
        source = load.source
        size = layout.block_tokens
        num_blocks = len(load.blocks)
        num_cached = load.cached_tokens // size
        max_blocks = choose_segment(self._cache.memory, num_blocks - num_cached) if self._cache else 0
        ask = partial(
            replace, request, block_tokens=size, num_blocks=num_blocks, num_cached=num_cached, num_missing=load.num_missing
        )
        routes = self._find_routes(source.tp_size, source.pp_size)
        sources = tuple([(source.addresses[route["rank"]], ask(**route)) for route in routes])
        return BlockCredits(load.blocks, sources, max_blocks), sources

    def _plan_packed(self, load: Load, request: Send) -> tuple[Credits, Sources]:
        if self._cache is None:
            why = 'this instance needs "reshard": true, because its cache is not staged'
            raise LayoutMismatchError("the KV cache cannot be resharded", where=WHERE, why=why)
        plan = PackedCredits(self._cache.get_packer(), load, request, self._cache.memory.max_blocks)
        return plan, plan.sources

    # The following callbacks start, abort and finish KV loads. They are run by HandoffEngine, which transfers this rank's KV.

    def _begin(self, loading: _Loading, parts: list[Incoming]) -> None:
        if loading.error is not None:
            self._end(loading)
            return
        loading.parts = parts
        for part in parts:
            self._engine.receiver.load(part)

    def _fail(self, loading: _Loading, error: KvferryError) -> None:
        loading.error = loading.error or error
        for part in loading.parts:
            self._engine.receiver.abort(part, error)
        if loading.is_aborted or loading.is_preempted:
            self._end_grace(loading)

    def _end_part(self, loading: _Loading, part: Incoming) -> None:
        loading.first_token = loading.first_token or part.metadata
        if part.error is not None and loading.error is None:
            loading.error = part.error
            self._engine.run(self._fail, loading, part.error)
        if all(each.has_ended for each in loading.parts):
            loading.has_ended = True
            if loading.error is None and loading.load.needs_checksums and self._topology.rank == 0:
                self._fetch_checksums(loading)
            elif not loading.is_held:
                self._end(loading)

    def _fetch_checksums(self, loading: _Loading) -> None:
        part = request_checksums(loading.load, self._runtime.load_seconds, partial(self._end_checksums, loading))
        loading.parts = [*loading.parts, part]
        self._engine.run(self._engine.receiver.load, part)

    def _end_checksums(self, loading: _Loading, part: Incoming) -> None:
        """Finish a load once the prefill instance has responded to the request for its KV checksums.

        If no checksums arrived, the load fails with an error that says why, because vLLM would discard the KV anyway.
        """
        loading.checksums = part.metadata
        if loading.error is None and not part.metadata:
            loading.error = explain_missing_checksums(part.error)
        self._end(loading)

    def _hold(self, loading: _Loading, part: Incoming) -> None:
        """Report a failed GPU-to-GPU KV load at once, but keep its blocks allocated until the peer has stopped writing them.

        Such a load consists of a single transfer, ``part``.
        """
        loading.error = loading.error or part.error
        loading.is_held = True
        self._end(loading)

    def _end(self, loading: _Loading) -> None:
        load = loading.load
        error = loading.error
        runtime = self._runtime
        if error is None:
            self._report(loading, None)
            return
        runtime.notify(Decline, load.source, range(len(load.source.addresses)))
        if seconds := self._choose_grace(loading, error):
            loading.awaits_abort = True
            runtime.loop.call_soon_threadsafe(runtime.loop.call_later, seconds, self._engine.run, self._end_grace, loading)
        else:
            self._report(loading, error)

    def _choose_grace(self, loading: _Loading, error: Exception) -> float:
        """Return how many seconds a failed load waits for its request to be aborted."""
        if loading.is_aborted or loading.is_preempted:
            return 0.0
        if is_peer_abort(error):
            return _ABORT_GRACE_SECONDS
        is_peer_gone = isinstance(error, PeerUnavailableError | CancelledByCallerError) and self._runtime.has_sidecar()
        return _CRASH_GRACE_SECONDS if is_peer_gone and loading.load.source.early else 0.0

    def _end_grace(self, loading: _Loading) -> None:
        if loading.awaits_abort:
            loading.awaits_abort = False
            self._report(loading, loading.error)

    def _report(self, loading: _Loading, error: Exception | None) -> None:
        load = loading.load
        has_failed = error is not None and not loading.is_aborted
        if has_failed:
            fields = logs.shown(request=load.request, source=", ".join(sorted(set(load.source.addresses))), why=error)
            exc_info = None if isinstance(error, KvferryError) else error
            log.warning("hand-off failed; recomputing the prompt: %s", fields, exc_info=exc_info)
        del self._loading[load.request]
        self._post((loading, error is None, has_failed))
        if loading.span is not None:
            loading.span.end(error, request=load.request)

    def _post(self, outcome: tuple[_Loading, bool, bool]) -> None:
        self._ended.put(outcome)
        if (shared := self._engine.shared) is not None:
            shared.wake()
