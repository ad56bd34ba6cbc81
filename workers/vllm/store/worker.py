"""Runs one rank's KV store reads and writes for each engine step.

If vLLM's scheduler cannot reach the sidecar of this rank, for example from another pod, the rank also relays the scheduler's RPCs
to it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import replace

from kvferry.workers.device.base import DeviceEvent
from kvferry.workers.vllm.identity.inputs import AdapterFiles, Adapters
from kvferry.workers.vllm.messages.store import Copy, StorePlan, StoreReport
from kvferry.workers.vllm.store.chains import Chains
from kvferry.workers.vllm.store.index import Indexes
from kvferry.workers.vllm.store.rank import Fetched, RankStore

# How long an empty step waits for a store copy or RPC instead of spinning. It is short, because it delays new requests.
_IDLE_STEP_SECONDS = 0.005


def refuse_copies(plan: StorePlan) -> StorePlan:
    """Return a copy of ``plan`` in which all of an engine step's reads and writes of the KV store will fail.

    Use it if the model's weights have changed since the scheduler planned the step.
    """
    return refuse_writes(replace(plan, reads=_refuse(plan.reads)))


def refuse_writes(plan: StorePlan) -> StorePlan:
    return replace(plan, writes=_refuse(plan.writes))


def _refuse(copies: Iterable[Copy]) -> tuple[Copy, ...]:
    return tuple(replace(copy, slots={}) for copy in copies)


class StoreWorker:
    """Runs the store operations of rank ``rank``, which is attached to ``pool``. Engine thread only."""

    def __init__(
        self, pool: RankStore, rank: int, loop: asyncio.AbstractEventLoop, chains: Chains, adapters: Adapters | None
    ) -> None:
        self.pool = pool
        self._rank = rank
        self._adapters = adapters
        self._reported: Mapping[int, str | None] = {}
        self._indexes = Indexes(loop, chains, (adapters.files if adapters else AdapterFiles()).hash)
        self._copies: tuple[tuple[int, bool], ...] = ()
        self._loop = loop

    def close(self) -> None:
        self.pool.close()
        if not self._loop.is_closed():
            asyncio.run_coroutine_threadsafe(self._indexes.close(), self._loop).result()

    def begin(self, plan: StorePlan, step_start: DeviceEvent | None = None) -> None:
        if (access := plan.relays.get(self._rank)) is not None:
            self._indexes.submit([access], plan.orders)
        if plan.reads:
            self.pool.read(self._check_adapters(plan.reads), step_start)

    def end(self, plan: StorePlan) -> None:
        if plan.writes:
            self.pool.write(self._check_adapters(plan.writes))

    def wait_briefly(self) -> None:
        """Wait briefly in an empty step for a running store copy or pool call to finish."""
        self.pool.wait_briefly(_IDLE_STEP_SECONDS)
        self._indexes.wait(_IDLE_STEP_SECONDS)

    def take_fetched(self) -> Fetched:
        """Return and clear the finished store reads. They are also included in the next report to the scheduler."""
        fetched, copies = self.pool.take_results()
        self._copies += copies
        return fetched

    def take_report(self) -> StoreReport:
        copies = self._copies
        self._copies = ()
        loaded = self._adapters.list_loaded() if self._adapters and not self._rank else self._reported
        changed = None if loaded == self._reported else loaded
        self._reported = loaded
        report = self._indexes.take_report()
        return report + StoreReport(copies=copies, adapters=changed) if copies or changed is not None else report

    def _check_adapters(self, copies: Iterable[Copy]) -> Iterable[Copy]:
        """Yield the KV store reads and writes in ``copies``, and make those fail that were planned for other LoRA weights.

        If a copy's adapter hash differs from that of this rank's adapter, its store blocks are removed to cause the failure.
        """
        for copy in copies:
            is_current = copy.adapter is None or (self._adapters and self._adapters.identify(copy.adapter) == copy.adapter_digest)
            yield copy if is_current else replace(copy, slots={})
