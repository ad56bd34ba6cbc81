"""Runs the samples of a request as separate requests, each with its own hand-off and retries.

As on a single server, the prompt is computed once: the other samples wait until the first has put it into the prefix cache.
They also stay on the same instances, or a fatal request would end one engine for each sample.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Iterator

from kvferry.router.backends.sglang import samples
from kvferry.router.backends.sglang.request import SglangRequest
from kvferry.router.request.suspicion import Samples

_MAX_RUNNING = 16


class Fanout:
    """The samples of one request. ``create`` returns the request for a sample's index.

    Attributes:
        first: The first sample, which stands for the whole request in the response's headers, the metrics and the log.
    """

    def __init__(self, create: Callable[[int], SglangRequest], num_samples: int) -> None:
        self.first = create(0)
        self._may_follow = asyncio.Event()
        self.first.may_follow = self._may_follow
        self._create = create
        self._samples = Samples()
        self._num_samples = num_samples
        self._requests: list[SglangRequest] = []
        # A sample's output, its failure, or None when it is complete.
        self._queue: asyncio.Queue[tuple[int, SglangRequest, bytes | Exception | None]] = asyncio.Queue(_MAX_RUNNING)

    async def pieces(self) -> AsyncGenerator[bytes, None]:
        """Yield the joined output, like ``Run.pieces``. The first failure aborts the other samples."""
        pending = iter(range(self._num_samples))
        first = self.first
        workers = [asyncio.create_task(self._work(pending)) for _ in range(min(self._num_samples, _MAX_RUNNING))]
        joiner = samples.StreamJoiner(self._num_samples)
        bodies = [b""] * self._num_samples
        num_complete = 0
        try:
            while num_complete < self._num_samples:
                index, request, output = await self._queue.get()
                first.status = request.status
                first.headers = request.headers
                first.is_stream = request.is_stream
                if isinstance(output, Exception):
                    first.refusal = request.refusal
                    raise output
                self._may_follow.set()  # The first sample's output can overtake the response to its prefill.
                if output is None:
                    num_complete += 1
                elif not request.is_stream:
                    bodies[index] = output
                elif events := joiner.add(index, output):
                    yield events
                    if joiner.has_failed:
                        return
            yield joiner.finish() if first.is_stream else samples.join(bodies)
        finally:
            for worker in workers:
                worker.cancel()
            self._count_tokens()

    async def _work(self, pending: Iterator[int]) -> None:
        for index in pending:
            request = await self._create_follower(index) if index else self.first
            request.run.permit.tenant = self.first.run.permit.tenant
            request.run.suspicion.join(self._samples)
            self._requests.append(request)
            try:
                async with contextlib.aclosing(request.pieces()) as outputs:
                    async for output in outputs:
                        await self._queue.put((index, request, output))
            except Exception as error:  # noqa: BLE001 - pieces() raises it
                await self._queue.put((index, request, error))
                return
            await self._queue.put((index, request, None))

    async def _create_follower(self, index: int) -> SglangRequest:
        await self._may_follow.wait()
        request = self._create(index)
        request.first_sample = self.first
        request.run.progress.watch_reader(self.first.run.progress)
        return request

    def _count_tokens(self) -> None:
        """Add up the samples' tokens, unless the response's usage has done so."""
        if not self.first.run.stats.prompt_tokens:
            for request in self._requests:
                request.count_tokens()
            self.first.run.stats.completion_tokens = sum(request.run.stats.completion_tokens for request in self._requests)
