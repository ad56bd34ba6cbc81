"""The worker side of split prefill: tracks a prefix that arrives layer by layer while the step computes the suffix."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from contextlib import aclosing, suppress

from kvferry.control import AwaitGrant
from kvferry.errors import KvferryError
from kvferry.proto.codec import api
from kvferry.transfer.exchange.messages import Opened
from kvferry.types import RequestId
from kvferry.workers.vllm.metadata import Load, SplitQuery
from kvferry.workers.vllm.sidecar.runtime import CONCURRENT_SECONDS, Runtime

__all__ = ["IncomingPrefix", "SplitQueries", "SplitWorker"]


class SplitQueries:
    """Asks prefill instances how many tokens they compute. ``on_result`` is called on the event loop after each answer."""

    def __init__(self, runtime: Runtime, on_result: Callable[[], None]) -> None:
        self.pending: set[RequestId] = set()
        self.results: dict[RequestId, int] = {}
        self._runtime = runtime
        self._on_result = on_result

    def start(self, queries: Iterable[SplitQuery]) -> None:
        for query in queries:
            self.pending.add(query.request)
            self._runtime.tasks.submit(self._ask(query))

    def take(self) -> dict[RequestId, int]:
        # Items are popped one at a time, because the event loop may add results meanwhile.
        return dict(self.results.popitem() for _ in range(len(self.results))) if self.results else {}

    async def _ask(self, query: SplitQuery) -> None:
        tokens = 0
        source = query.source
        try:
            with suppress(KvferryError):  # After an error the whole prompt is requested, and that hand-off reports the cause.
                tokens = await self._runtime.call(source.addresses[0], api.AWAIT_PROMPT, source.name, CONCURRENT_SECONDS)
        finally:  # A result is recorded even after a failure, because the request cannot be scheduled without one.
            self.pending.discard(query.request)
            self.results[query.request] = tokens
            self._on_result()


class IncomingPrefix:
    """Tracks the prefix KV that a split prefill is receiving. The object is truthy while that transfer is in flight.

    The engine thread waits and the event loop reports progress. After a failure the step continues on incomplete KV, and
    :meth:`take_lost` reports it so that vLLM discards the result.
    """

    def __init__(self) -> None:
        self._progress = threading.Condition()
        self._load: Load | None = None
        self._layers = 0
        self._lost: Load | None = None

    def __bool__(self) -> bool:
        return self._load is not None

    def begin(self, load: Load) -> None:
        """Start tracking the prefix of the prompt whose suffix this step computes."""
        with self._progress:
            self._load = load
            self._layers = 0

    def wait(self, layers: float, seconds: float) -> RequestId | None:
        """Block until the first ``layers`` layers have arrived or the transfer ends.

        Args:
            layers: Pass ``math.inf`` to wait for the end of the transfer.
            seconds: Stall timeout, restarted whenever a layer arrives.

        Returns:
            The request ID if the transfer stalled, otherwise None.
        """
        with self._progress:
            while self._load is not None and self._layers < layers:
                before = self._layers
                self._progress.wait(seconds)
                if self._load is not None and self._layers == before:
                    return self._load.request
        return None

    def take_lost(self) -> Load | None:
        """Return and clear the last load if it failed."""
        with self._progress:
            lost = self._lost
            self._lost = None
        return lost

    def ended(self, request: RequestId, *, failed: bool) -> None:
        """Record the end of a request's transfer. Other requests than the tracked one are ignored."""
        with self._progress:
            if self._load is not None and self._load.request == request:
                self._lost = self._load if failed else None
                self._load = None
                self._progress.notify_all()

    def give_up(self) -> None:
        """Fail the tracked load, because the KV cache must leave the sidecar's arena."""
        if (load := self._load) is not None:
            self.ended(load.request, failed=True)

    def follow(self, runtime: Runtime, request: RequestId, opened: Opened) -> None:
        """Track how many layers of the prefix have arrived. Errors are ignored here, because the hand-off reports them."""
        runtime.tasks.submit(self._follow(runtime, request, AwaitGrant(opened.grant, opened.epoch)))

    async def _follow(self, runtime: Runtime, request: RequestId, wanted: AwaitGrant) -> None:
        with suppress(KvferryError):
            async with aclosing(runtime.connection.current().calls.stream(api.AWAIT_LAYERS, wanted)) as counts:
                async for layers in counts:
                    with self._progress:
                        if self._load is not None and self._load.request == request:
                            self._layers = layers
                            self._progress.notify_all()


class SplitWorker:
    """A rank's state for split prefill. ``on_result`` is called on the event loop when a split point arrives."""

    def __init__(self, runtime: Runtime, on_result: Callable[[], None]) -> None:
        self.prefix = IncomingPrefix()
        self.queries = SplitQueries(runtime, on_result)
