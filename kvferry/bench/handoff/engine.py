"""The benchmark's engine process: one rank that drives the vLLM connector's transfer agent, without vLLM or a model."""

from __future__ import annotations

import time
from multiprocessing.connection import Connection
from pathlib import Path

from kvferry.bench.transfer.child import report_failures
from kvferry.keys import Fingerprint
from kvferry.layout import Layout
from kvferry.node import WorkerInfo
from kvferry.types import BlockId, RequestId, Role
from kvferry.workers.vllm.agent import TransferAgent
from kvferry.workers.vllm.metadata import Load, Prompt, StepPlan
from kvferry.workers.vllm.params import Source
from kvferry.workers.vllm.settings import Settings

__all__ = ["Rank", "run_engine"]

_FINGERPRINT = Fingerprint(model="bench", revision="0", dtype="bfloat16")
_POLL_SECONDS = 0.001


class Rank:
    """The steps of a hand-off as an engine thread takes them. Times are ``time.monotonic()``, which all processes share."""

    def __init__(self, socket_dir: Path, role: Role, layout: Layout) -> None:
        worker = WorkerInfo(role, "", "bench", "", layout.blocks * layout.block_tokens, layout, _FINGERPRINT)
        self._num_layers = layout.layers
        self._agent = TransferAgent(Settings(socket_dir), worker)
        self._agent.start()
        self._agent.connection.use(self._agent.connection.select_session())

    def locate(self) -> tuple[str, int]:
        """Return the address at which peers request this rank's KV, and the file descriptor of its arena."""
        return self._agent.address, self._agent.connection.current().arena.fd

    def begin_prefill(self, name: RequestId, blocks: tuple[BlockId, ...]) -> None:
        self._agent.begin(StepPlan((Prompt(name, name, (blocks,)),)))

    def compute(self, layer_seconds: float) -> float:
        """Report one layer every ``layer_seconds``, or all at once for 0. Return when the last one was computed."""
        computed_at = time.monotonic()
        for _ in range(self._num_layers if layer_seconds else 0):
            time.sleep(layer_seconds)
            computed_at = time.monotonic()
            self._agent.layer_written()
        self._agent.end()
        return computed_at

    def wait_until_sent(self, name: RequestId) -> None:
        while name not in self._agent.take_finished([name]).sent:
            time.sleep(_POLL_SECONDS)

    def load(self, name: RequestId, blocks: tuple[BlockId, ...], address: str, is_concurrent: bool) -> tuple[float, float]:
        """Receive a prompt's KV. Return when the engine requested it, and when it learned that it had arrived."""
        started = time.monotonic()
        self._agent.load([Load(name, Source("bench", (address,), name, is_concurrent), blocks, 0)])
        while name not in (finished := self._agent.take_finished([])).received:
            self._agent.wait_for_loads()
        if finished.failed:
            raise RuntimeError("the hand-off failed")
        return started, time.monotonic()


def run_engine(socket_dir: Path, role: Role, layout: Layout, pipe: Connection) -> None:
    """Execute each message, a method of Rank and its arguments, and reply with the result."""
    with report_failures(socket_dir.with_suffix(".log"), pipe):
        rank = Rank(socket_dir, role, layout)
        while True:
            method, *arguments = pipe.recv()
            pipe.send(method(rank, *arguments))
