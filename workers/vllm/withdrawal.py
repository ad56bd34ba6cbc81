"""Connects :mod:`kvferry.workers.withdrawal` to vLLM's ranks, engine cores and API servers."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from kvferry.workers.engine_check import intercept
from kvferry.workers.vllm.compat.liveness import call_cores
from kvferry.workers.vllm.compat.runtime import require_on_stack
from kvferry.workers.vllm.compat.zeroing import BlockZeroing
from kvferry.workers.vllm.hooks.events import SchedulerHooks, WorkerHooks
from kvferry.workers.vllm.worker_side import RankReport
from kvferry.workers.withdrawal.logits import NanCounter
from kvferry.workers.withdrawal.middleware import WithdrawalMiddleware
from kvferry.workers.withdrawal.state import WithdrawalState

if TYPE_CHECKING:
    from kvferry.workers.vllm.hooks.contexts import SchedulerContext, WorkerContext
    from kvferry.workers.vllm.hooks.steps import StepMetadata
    from kvferry.workers.vllm.server.context import ServerContext

_METHOD = "kvferry_exchange_withdrawals"


def start_in_server(context: ServerContext) -> None:
    cores = context.engine_client.engine_core

    async def call_schedulers(order: str) -> list[str]:
        replies = await call_cores(cores, _METHOD, order)
        return replies if len(replies) == len(cores.core_engines) else []

    context.app = WithdrawalMiddleware(context.app, call_schedulers)


class WithdrawingScheduler(SchedulerHooks):
    def __init__(self, context: SchedulerContext) -> None:
        self._side = context.side
        self._zeroing = BlockZeroing()
        self._state = WithdrawalState(self._drop_kv)
        setattr(require_on_stack("EngineCore"), _METHOD, self._exchange)

    def apply_output(self, _: object, report: RankReport) -> None:
        self._state.num_nan_steps += report.num_nan_steps

    def _exchange(self, order: str) -> str:
        if self._state.num_nan_steps:  # A canary follows this report, and must not meet another request's NaNs.
            self._zeroing.enable()
        return self._state.exchange(order)

    def _drop_kv(self, salt: str) -> None:
        self._zeroing.enable()
        self._side.withdraw_kv(salt)


class RankHooks(WorkerHooks):
    """Samples the model's logits. vLLM's own count reads all of them in every step, and its V1 runner may wait for that."""

    def __init__(self, _: WorkerContext) -> None:
        self._counter = NanCounter()
        self._is_serving = False  # Warm-up runs compute on arbitrary data.
        model = require_on_stack("WorkerBase").get_model()
        for method in ("compute_logits", "compute_logits_local"):
            if hasattr(model, method):
                intercept(model, method, self._observe)

    def begin_step(self, metadata: StepMetadata) -> None:
        self._is_serving = not metadata.is_idle

    def take_report(self) -> RankReport | None:
        count = self._counter.take_count()
        return RankReport(num_nan_steps=count) if count else None

    def _observe(self, compute: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        logits = compute(*args, **kwargs)
        if self._is_serving:
            self._counter.observe(logits)
        return logits
