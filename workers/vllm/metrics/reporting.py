"""Carries the engine cores' step times and adapters to the API server's ``/health``, where routers read them.

The API server calls its cores once for each check of a router, so a step costs it nothing. Unlike vLLM's metrics, this also works
with ``--disable-log-stats``.
"""

from __future__ import annotations

import asyncio
import math
import secrets
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from kvferry.common.protocol.engine_report import ATTEMPT_ID, REPORT_HEADER, EngineReport, format_settings, parse_engine_report
from kvferry.common.protocol.steps import sum_ranks
from kvferry.workers.resume.asgi import App, Message, Receive, Send
from kvferry.workers.vllm.compat.liveness import call_cores
from kvferry.workers.vllm.compat.runtime import require_on_stack
from kvferry.workers.vllm.compat.types import Request, VllmConfig
from kvferry.workers.vllm.metrics.step_work import StepRecorder

if TYPE_CHECKING:
    from kvferry.workers.vllm.hooks.contexts import SchedulerContext
    from kvferry.workers.vllm.server.context import ServerContext

_METHOD = "kvferry_get_steps"
_REQUEST_HEADER = (REPORT_HEADER.encode(), b"1")
# An engine core responds only between steps. After this time, /health reports the previous response instead.
_WAIT_SECONDS = 0.05
# A router's first check waits longer, because there is no recent response.
_FIRST_WAIT_SECONDS = 0.5
_RECENT_SECONDS = 5.0
# These limits keep one rank's part of the report small.
_MAX_ATTEMPTS = 256
_MAX_ID_CHARS = 32


def start_in_scheduler(context: SchedulerContext) -> StepRecorder:
    core = require_on_stack("EngineCore")
    requests = context.side.requests
    config = context.setup.vllm_config
    recorder = StepRecorder(requests, is_pipelined=config.parallel_config.pipeline_parallel_size > 1)
    epoch = 1 + secrets.randbits(40)

    def report() -> str:
        with_adapter = [each for each in requests.values() if each.lora_request] if config.lora_config else []
        adapters = frozenset(each.lora_request.lora_name for each in with_adapter)
        running = {each.lora_request.lora_name for each in with_adapter if each.status.name == "RUNNING"}
        attempts = _find_waiting_attempts(requests.values())
        state = EngineReport(
            epoch, recorder.meter.totals, adapters, waiting_adapters=adapters - running, waiting_attempts=attempts
        )
        return state.encode().decode()

    setattr(core, _METHOD, report)
    return recorder


def _find_waiting_attempts(requests: Iterable[Request]) -> frozenset[str]:
    """The samples and prompts of a request share its ID."""
    is_waiting: dict[str, bool] = {}
    for request in requests:
        attempt_id = (request.kv_transfer_params or {}).get(ATTEMPT_ID)
        if isinstance(attempt_id, str) and attempt_id.isascii() and len(attempt_id) <= _MAX_ID_CHARS:
            has_started = request.status.name == "RUNNING" or request.num_output_tokens > 1  # A hand-off can bring one token.
            is_waiting[attempt_id] = is_waiting.get(attempt_id, True) and not has_started
    waiting = [attempt_id for attempt_id, waits in is_waiting.items() if waits]
    return frozenset(waiting[-_MAX_ATTEMPTS:])


def start_in_server(context: ServerContext) -> None:
    client = context.engine_client
    read_cores = partial(call_cores, client.engine_core, _METHOD)
    context.app = ReportMiddleware(context.app, read_cores, _describe_config(client.vllm_config))


class ReportMiddleware:
    """Makes the report the body of a successful ``/health`` that requests it. ``initial`` has the parts that never change."""

    def __init__(self, app: App, read_cores: Callable[[], Awaitable[list[str]]], initial: EngineReport) -> None:
        self._app = app
        self._read_cores = read_cores
        self._report = initial
        self._reading: asyncio.Task[None] | None = None
        self._requested_at = -math.inf

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and scope["path"].endswith("/health") and _REQUEST_HEADER in scope["headers"]:
            send = self._add_report(send)
        await self._app(scope, receive, send)

    def _add_report(self, send: Send) -> Send:
        if self._reading is None or self._reading.done():
            self._reading = asyncio.create_task(self._read())
        reading = self._reading
        now = asyncio.get_running_loop().time
        wait_seconds = _WAIT_SECONDS if now() - self._requested_at < _RECENT_SECONDS else _FIRST_WAIT_SECONDS
        self._requested_at = now()
        deadline = now() + wait_seconds  # Inner middleware waits for the cores too, and the waits must not add up.
        has_responded = False

        async def send_report(message: Message) -> None:
            nonlocal has_responded
            if message.get("status") == 200:
                has_responded = True
                await asyncio.wait([reading], timeout=max(0, deadline - now()))
                body = self._report.encode()
                headers = [each for each in message["headers"] if not each[0].startswith(b"content-")]
                headers += [(b"content-type", b"application/json"), (b"content-length", b"%d" % len(body))]
                await send({**message, "headers": headers})
                await send({"type": "http.response.body", "body": body})
            elif not has_responded:
                await send(message)

        return send_report

    async def _read(self) -> None:
        cores = [report for each in await self._read_cores() if (report := parse_engine_report(each))]
        self._report = replace(
            self._report,
            epoch=sum(core.epoch for core in cores),
            steps=sum_ranks(core.steps for core in cores),
            adapters=frozenset[str]().union(*(core.adapters for core in cores)),
            waiting_adapters=frozenset[str]().union(*(core.waiting_adapters for core in cores)),
            waiting_attempts=frozenset[str]().union(*(core.waiting_attempts for core in cores)),
        )


def _describe_config(config: VllmConfig) -> EngineReport:
    max_adapters = config.lora_config.max_loras if config.lora_config else 0
    parallel = config.parallel_config
    drafter = config.speculative_config
    settings = {
        "--enforce-eager": config.model_config.enforce_eager,
        "cudagraph_mode": str(config.compilation_config.cudagraph_mode),
        "--max-num-seqs": config.scheduler_config.max_num_seqs,
        "--max-num-batched-tokens": config.scheduler_config.max_num_batched_tokens,
        "--max-model-len": config.model_config.max_model_len,
        "--tensor-parallel-size": parallel.tensor_parallel_size,
        "--pipeline-parallel-size": parallel.pipeline_parallel_size,
        "--data-parallel-size": parallel.data_parallel_size,
        "--enable-expert-parallel": parallel.enable_expert_parallel,
        "--speculative-config": drafter and f"{drafter.method} with {drafter.num_speculative_tokens} tokens",
        "--max-loras": max_adapters,
    }
    return EngineReport(0, max_adapters=max_adapters, settings=format_settings(settings))
