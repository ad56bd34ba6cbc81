"""Drives the vLLM connector's store code as a scheduler and its ranks would, in one process and without vLLM."""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvferry.control import OpenRank
from kvferry.errors import DeadlineExceededError
from kvferry.keys import Fingerprint
from kvferry.layout import Layout
from kvferry.node import ShardFormat, WorkerInfo
from kvferry.proto.codec import api
from kvferry.types import RequestId, Role
from kvferry.workers.attachment import request_pool
from kvferry.workers.session.sharing import Share
from kvferry.workers.vllm.groups import Groups
from kvferry.workers.vllm.identity.inputs import AdapterFiles, MediaHasher
from kvferry.workers.vllm.messages.store import StoreReport
from kvferry.workers.vllm.store.rank import RankStore
from kvferry.workers.vllm.store.scheduler import StoreScheduler
from kvferry.workers.vllm.store.worker import StoreWorker

_TIMEOUT_SECONDS = 60.0
_STEP_SECONDS = 0.001


class _BlockPool:
    """Stands in for vLLM's block pool. One request runs at a time, so no block needs a reference count."""

    def __init__(self, size: int) -> None:
        self.blocks = [SimpleNamespace(block_id=number, block_hash=None, is_null=False) for number in range(size)]

    def touch(self, _: object) -> None:
        pass

    free_blocks = touch


class Engine:
    """An engine whose first rank has ``layout``. A prompt fills all its blocks. The methods block: call them outside ``loop``.

    Attributes:
        caches: The KV cache of each rank.
    """

    def __init__(self, socket_dir: Path, layout: Layout, loop: asyncio.AbstractEventLoop) -> None:
        self.caches: NDArray[np.uint8] = np.zeros((layout.tp_size, layout.pool_bytes), np.uint8)
        self._tables = [range(layout.blocks)]
        self._numbers = itertools.count()
        self._requests: dict[RequestId, Any] = {}
        self._num_loaded = 0  # ranks that have ended the current read
        self._scheduler = StoreScheduler(
            Groups(layout.block_tokens),
            _BlockPool(layout.blocks),
            layout.tp_size,
            MediaHasher(),
            AdapterFiles(),
            has_events=False,
        )
        self._workers = [self._open_rank(socket_dir, replace(layout, tp_rank=rank), loop) for rank in range(layout.tp_size)]
        self._run_until(lambda: all(worker.pool.access for worker in self._workers))
        self._scheduler.update_ranks({rank: worker.pool.access for rank, worker in enumerate(self._workers)})

    def close(self) -> None:
        self._scheduler.close()
        for worker in self._workers:
            worker.close()

    def serve(self, tokens: Sequence[int], chunk_tokens: int) -> int:
        """Read a prompt's stored prefix, store the rest as if it were computed in chunks, and return the prefix's length."""
        name = RequestId(f"bench-{next(self._numbers)}")
        scheduler = self._scheduler
        unset = dict.fromkeys(("cache_salt", "kv_transfer_params", "lora_request", "prompt_embeds", "sampling_params"))
        sizes = {"num_tokens": len(tokens), "num_prompt_tokens": len(tokens)}
        request = self._requests[name] = SimpleNamespace(request_id=name, all_token_ids=tokens, mm_features=(), **sizes, **unset)
        scheduler.add_request(request, "")
        self._run_until(lambda: scheduler.count_stored(request, 0) is not None)
        if num_stored := scheduler.count_stored(request, 0) or 0:
            self._num_loaded = 0
            scheduler.read(request, num_stored, self._tables)
            self._run_until(lambda: self._num_loaded == len(self._workers))
        for first in range(num_stored, len(tokens), chunk_tokens):
            request.num_computed_tokens = first
            self._step({name: min(chunk_tokens, len(tokens) - first)})
        scheduler.finish_request(self._requests.pop(name), self._tables, None)
        self._run_until(lambda: not (scheduler.is_busy or scheduler.has_pending_calls))
        return num_stored

    def _open_rank(self, socket_dir: Path, layout: Layout, loop: asyncio.AbstractEventLoop) -> StoreWorker:
        rank = layout.tp_rank
        size = layout.tp_size
        share = Share(layout, size)
        opening = OpenRank("vllm", rank, rank, size, wants_store=True, num_store_ranks=size)
        pools = asyncio.run_coroutine_threadsafe(request_pool(socket_dir, api.OPEN_RANK, opening), loop).result()
        shards = tuple(ShardFormat(each, _build_fingerprint(each)) for each in share.list_layouts() if size > 1)
        context = layout.blocks * layout.block_tokens
        pool_layout = share.pool_layout
        info = WorkerInfo(Role.STORE, f"unix:{socket_dir}", "bench", "", context, pool_layout, _build_fingerprint(pool_layout))
        pool = RankStore(socket_dir / pools.store, replace(info, engine_id="bench", shards=shards), share, loop, threading.Lock())
        pool.use(self.caches[rank])
        return StoreWorker(pool, rank, loop, self._scheduler.chains, None)

    def _run_until(self, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while not is_done():
            if time.monotonic() > deadline:
                raise DeadlineExceededError(f"the sidecar's store did not respond within {_TIMEOUT_SECONDS:g} s")
            self._step({})
            time.sleep(_STEP_SECONDS)

    def _step(self, scheduled: dict[RequestId, int]) -> None:
        blocks = SimpleNamespace(get_block_ids=lambda _: self._tables)
        step = SimpleNamespace(num_scheduled_tokens=scheduled, kv_connector_block_state=blocks)
        plan = self._scheduler.build_plan(step, self._requests)
        report = StoreReport()
        for worker in self._workers:
            worker.begin(plan)
            worker.end(plan)
            self._num_loaded += len(worker.take_fetched().requests)
            report += worker.take_report()
        self._scheduler.apply(report)


def _build_fingerprint(layout: Layout) -> Fingerprint:
    """Return a fingerprint that depends on the heads in ``layout``, as the connector's does."""
    return Fingerprint(model="bench", revision="0", dtype=f"uint8, shard {layout.tp_rank} of {layout.tp_size}")
