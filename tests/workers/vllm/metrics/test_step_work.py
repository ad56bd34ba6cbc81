"""The vLLM connector's timing of steps, and its way to ``/health``."""

import asyncio
from types import SimpleNamespace

import httpx
import pytest

from kvferry.common.protocol.engine_report import REPORT_HEADER, EngineReport, parse_engine_report
from kvferry.common.protocol.steps import StepTotals
from kvferry.workers.resume.asgi import respond
from kvferry.workers.vllm.metrics.reporting import ReportMiddleware
from kvferry.workers.vllm.metrics.step_work import StepRecorder
from kvferry.workers.vllm.prompt_meter import PromptMeter


def make_step(new=(), drafts=(), **requests):
    """Each request has its computed and its scheduled tokens. ``new`` names those that run for the first time."""
    running = {name: computed for name, (computed, _) in requests.items() if name not in new}
    return SimpleNamespace(
        num_scheduled_tokens={name: count for name, (_, count) in requests.items()},
        total_num_scheduled_tokens=sum(count for _, count in requests.values()),
        scheduled_spec_decode_tokens=dict(drafts),
        scheduled_new_reqs=[SimpleNamespace(req_id=name, num_computed_tokens=requests[name][0]) for name in new],
        scheduled_cached_reqs=SimpleNamespace(req_ids=list(running), num_computed_tokens=list(running.values())),
    )


class Engine:
    """Calls the hooks as the connector does. It has run an empty step, and then its slow first one."""

    def __init__(self, *, is_pipelined=False, **requests):
        self.timer = PromptMeter()
        self.recorder = StepRecorder(requests, is_pipelined=is_pipelined)
        self.totals = self.recorder.meter.totals
        self.run(-99, -98)
        self.run(-90, -75, first=(0, 9))

    def start(self, now, **fields):
        step = make_step(**fields)
        self.timer.start_step(step.num_scheduled_tokens.values(), step.total_num_scheduled_tokens, now)
        self.recorder.plan_step(step, None)

    def end(self, now):
        self.recorder.end_step(self.timer.end_step(now))

    def run(self, start, end, **fields):
        self.start(start, **fields)
        self.end(end)


def test_first_step_after_a_handoff_decodes_and_a_chunk_prefills():
    engine = Engine()
    engine.run(0, 1, new="b", a=(10, 1), b=(99, 1))
    engine.run(1, 4, new="c", a=(11, 1), c=(32, 4))
    assert engine.totals == {2: StepTotals(1, 1, 2, 109, 2), -3: StepTotals(1, 3, 1, 11, 1, 4, 32 + 33 + 34 + 35)}


def test_scheduling_counts_but_idle_time_pauses_and_empty_steps_do_not():
    engine = Engine()
    engine.run(0, 4, a=(0, 1))
    engine.run(5, 9, a=(0, 1))
    engine.run(60, 64, a=(0, 1))
    engine.run(64, 65)
    engine.run(66, 70, new="b", b=(0, 1))
    assert engine.totals == {1: StepTotals(4, 17, 4, 0, 4)}


def test_async_prefill_is_charged_for_the_output_that_its_launch_delays():
    engine = Engine()
    engine.start(0, a=(0, 1))
    engine.run(0, 1, a=(0, 1))
    engine.run(1, 7, new="b", b=(0, 100))
    engine.end(12)
    assert engine.totals[1].seconds == 2
    assert engine.totals[-7].seconds == 10


def test_last_async_step_is_not_timed():
    engine = Engine()
    engine.start(0, a=(0, 1))
    engine.run(0, 1, a=(0, 1))
    engine.run(1, 1.01)
    assert engine.totals == {1: StepTotals(1, 1, 1, 0, 1)}


def test_overlapping_speculative_steps_count_each_accepted_token_once():
    request = SimpleNamespace(num_output_tokens=1)
    engine = Engine(a=request)
    for _ in range(3):
        engine.start(0, drafts={"a": [-1] * 20}, a=(5, 21))
    for now, num_accepted in ((1, 3), (2, 4)):
        request.num_output_tokens += num_accepted
        engine.end(now)
    assert engine.totals == {1: StepTotals(2, 2, 2, 10, 7)}


def test_microbatches_of_a_pipeline_add_up_to_one_step():
    engine = Engine(is_pipelined=True)
    engine.start(0, a=(0, 1))
    engine.run(0, 1, b=(0, 1), c=(0, 1), d=(0, 1))
    engine.run(1, 2, a=(0, 1))
    assert engine.totals == {3: StepTotals(1, 2, 4, 0, 4)}


@pytest.mark.parametrize("status", [200, 503])
async def test_health_sums_the_ranks_on_request_and_does_not_wait_for_a_long_step(status):
    between_steps = asyncio.Event()
    between_steps.set()

    async def read_cores():
        await between_steps.wait()
        return [EngineReport(1, {1: StepTotals(1, 1, 1)}, frozenset(name)).encode() for name in "ab"]

    app = ReportMiddleware(lambda _, __, send: respond(send, status, b"own"), read_cores, EngineReport(0, max_adapters=2))
    expected = EngineReport(2, {1: StepTotals(2, 2, 2)}, frozenset("ab"), 2) if status == 200 else None
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://engine") as http:
        assert (await http.get("/health")).content == b"own"
        for _ in range(2):
            response = await http.get("/health", headers={REPORT_HEADER: "1"})
            assert response.status_code == status
            assert parse_engine_report(response.content) == expected
            between_steps.clear()
    between_steps.set()
    await asyncio.sleep(0)
