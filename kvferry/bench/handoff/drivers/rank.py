"""One engine rank that drives the vLLM connector's transfer agent, without vLLM or a model."""

from __future__ import annotations

import itertools
import os
import time
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from kvferry.bench.handoff.drivers.meter import Meter, Usage, serve_calls
from kvferry.bench.transfer.child import report_failures
from kvferry.bench.transfer.memory import Region
from kvferry.keys import Fingerprint
from kvferry.layout import Layout
from kvferry.node import WorkerInfo
from kvferry.types import BlockId, RequestId, Role
from kvferry.workers.device.base import HostDevice
from kvferry.workers.vllm.handoff.agent import TransferAgent
from kvferry.workers.vllm.handoff.device_cache import DeviceCache
from kvferry.workers.vllm.messages.params import Source
from kvferry.workers.vllm.metadata import Chunk, Load, Prompt, StepPlan
from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.topology import Topology

if TYPE_CHECKING:
    from kvferry.workers.device.base import DeviceEvent

_FINGERPRINT = Fingerprint(model="bench", revision="0", dtype="bfloat16")
_POLL_SECONDS = 0.001


class RankSpec(NamedTuple):
    """Start-up parameters of a rank.

    Attributes:
        layout: The fields of its Layout.
        staging_bytes: The size of its staging pool, or 0 if its cache is in the sidecar's arena.
        device_memory: The PID and file descriptor of the memory that stands in for a device. Without it, no payload is staged.
        direct_path: The ``device_path`` setting, if it is not the default.
        variables: Environment variables for NIXL.
    """

    socket_dir: Path
    role: Role
    layout: dict[str, Any]
    staging_bytes: int = 0
    device_memory: tuple[int, int] | None = None
    direct_path: str = ""
    variables: tuple[tuple[str, str], ...] = ()


class _NoopDevice(HostDevice):
    def start_copy(self, *_: object, **__: object) -> DeviceEvent:
        return self.record_event()

    def export_dma_buf(self, memory: object) -> tuple[int, int]:
        return os.open(os.devnull, os.O_RDONLY), 0


class Rank:
    """The steps of a hand-off as an engine thread takes them. Times are ``time.monotonic()``, which all processes share."""

    def __init__(self, spec: RankSpec) -> None:
        layout = Layout(**spec.layout)
        settings = Settings(spec.socket_dir, staging_bytes=spec.staging_bytes)
        if spec.direct_path:
            from kvferry.types import DevicePath  # A baseline may lack it.

            settings = replace(settings, device_path=DevicePath(spec.direct_path))
        os.environ.update(spec.variables)
        self._meter = Meter()
        self._num_layers = layout.layers
        self._holds = itertools.count(1)
        self._pending: set[object] = set()  # the offers and holds that keep blocks from being reused
        self._cache = None
        if spec.device_memory:
            self._cache = DeviceCache(HostDevice(), Region.of(*spec.device_memory, layout.pool_bytes).array, layout, settings)
        elif spec.staging_bytes:
            self._cache = DeviceCache(_NoopDevice(), np.zeros(layout.pool_bytes, np.uint8), layout, settings)
            if spec.direct_path and self._cache.direct:  # The provider does not deliver the test pattern either.
                read_pattern = self._cache.direct.patterns[0].read
                vars(self._cache.direct.patterns[0])["read"] = lambda *arguments: (read_pattern(*arguments)[0], lambda: 0)
        pool = self._cache.pool_layout if self._cache else layout
        worker = WorkerInfo(spec.role, "", "bench", "", pool.blocks * pool.block_tokens, pool, _FINGERPRINT)
        rank = layout.tp_rank
        size = layout.tp_size
        self._agent = TransferAgent(settings, worker, local_rank=rank, topology=Topology(rank, size), device_cache=self._cache)
        self._agent.start()
        if (session := self._agent.connection.select_session()) is None:
            raise RuntimeError("the rank could not attach to its sidecar")
        if self._cache:
            self._cache.use(session, self._agent.endpoint.pool_dir if spec.direct_path else None)
        self._agent.connection.use(session)
        self._arena_fd = session.arena.fd

    def locate(self) -> tuple[str, int]:
        """Return the address at which peers request this rank's KV, and the file descriptor of its arena."""
        return self._agent.address, self._arena_fd

    def read_usage(self) -> Usage:
        return self._meter.read()

    def begin_prefill(self, name: RequestId, blocks: tuple[BlockId, ...], *, is_sequential: bool = False) -> None:
        chunks = (Chunk(name, blocks, next(self._holds)),) if self._cache else ()
        plan = StepPlan((Prompt(name, name, (blocks,), has_all_tokens=True, is_sequential=is_sequential),), chunks=chunks)
        self._pending |= {name, *(chunk.offer_hold for chunk in chunks)}
        with self._meter:
            self._agent.begin(plan)

    def compute(self, name: RequestId, layer_seconds: float) -> float:
        """Compute one layer every ``layer_seconds``, or all at once for 0. Return when the last one was computed."""
        computed_at = time.monotonic()
        for _ in range(self._num_layers if layer_seconds else 0):
            time.sleep(layer_seconds)
            computed_at = time.monotonic()
            if not self._cache:  # The connector has no layer hooks on a device.
                with self._meter:
                    self._agent.layer_written()
        with self._meter:
            self._agent.end()
            self._take_released([name])
        return computed_at

    def prefill(self, name: RequestId, blocks: tuple[BlockId, ...]) -> None:
        self.begin_prefill(name, blocks, is_sequential=True)
        self.compute(name, 0.0)

    def wait_until_sent(self) -> None:
        while num_pending := len(self._pending):
            with self._meter:
                self._take_released([])
            if len(self._pending) == num_pending:
                self._meter.discard_last()
                time.sleep(_POLL_SECONDS)

    def load(self, name: RequestId, blocks: tuple[BlockId, ...], addresses: tuple[str, ...], early: bool) -> tuple[float, float]:
        """Receive a prompt's KV. Return when the engine requested it, and when it learned that it had arrived."""
        load = self._create_load(name, blocks, addresses, early)
        with self._meter:
            started = time.monotonic()
            self._agent.load([load])
            while name not in (finished := self._agent.take_finished([])).received:
                self._agent.wait_for_loads()
            notified = time.monotonic()
        if finished.failed:
            raise RuntimeError("the hand-off failed")
        return started, notified

    def _create_load(self, name: RequestId, blocks: tuple[BlockId, ...], addresses: tuple[str, ...], early: bool) -> Load:
        return Load(name, Source("bench", addresses, name, early), blocks, 0)

    def _take_released(self, finished: list[RequestId]) -> None:
        self._pending.difference_update(self._agent.take_finished(finished).sent)
        if self._cache:
            self._pending.difference_update(self._cache.take_released())


def run_rank(spec: RankSpec, pipe: Connection) -> None:
    with report_failures(spec.socket_dir.with_suffix(".log"), pipe):
        serve_calls(Rank(spec), pipe)
