"""A running request that names a data-parallel rank continues only on an instance that has it."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest
from aiohttp import web

from kvferry.errors import PeerUnavailableError
from tests.fakes.cluster import eventually, serving, stream_events
from tests.fakes.counting_engine import CountingEngine
from tests.fakes.vllm import listening


class RankedEngine(CountingEngine):
    """Reports a load for each of its ranks, and refuses a request for another rank."""

    num_checks = 0
    num_refusals = 0
    connection = None

    def __init__(self, num_ranks):
        super().__init__(asyncio.Queue())
        self.verdicts.put_nowait("accept")
        self.num_ranks = num_ranks

    async def handle(self, request):
        self.num_checks += request.path == "/health"
        if request.path == "/v1/completions":
            if int(request.headers.get("x-data-parallel-rank", 0)) >= self.num_ranks:
                self.num_refusals += 1
                return web.json_response({"error": {"message": "data_parallel_rank is out of range", "code": 400}}, status=400)
            self.connection = request.transport
        response = await super().handle(request)
        if request.path == "/metrics":
            for rank in range(self.num_ranks):
                response.text += f'vllm:num_requests_running{{engine="{rank}",model_name="m"}} 0.0\n'
        return response


@pytest.fixture(autouse=True)
def _frequent_checks(monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.01)
    monkeypatch.setattr("kvferry.router.fleet.pairs._HEALTH_CHECK_SECONDS", 0.03)


@contextlib.asynccontextmanager
async def stream_on_rank_1():
    """Start a stream on the only instance that has rank 1. The answer must be whole in the end."""

    async def resize(engine, num_ranks):
        engine.num_ranks = num_ranks
        await eventually(lambda: records[engine.url].num_ranks == num_ranks, "the ranks are known", 60)

    source = RankedEngine(2)
    other = RankedEngine(1)
    async with listening(source), listening(other), serving([], prefill=(source.url,), decode=(source.url, other.url)) as router:
        records = router.router.cluster.registry.records
        await eventually(lambda: all(each.instance.can_resume for each in records.values()), "all instances are checked", 60)
        await resize(source, 2)
        body = {"model": "m", "prompt": "a", "stream": True}
        request = asyncio.create_task(router.http.post("/v1/completions", json=body, headers={"x-data-parallel-rank": "1"}))
        await source.wait_for_tokens()
        try:
            yield SimpleNamespace(source=source, other=other, resize=resize, cluster=router.router.cluster)
        finally:
            source.is_finishing = True
            other.is_finishing = True
            events = stream_events(await request)
        assert (source.num_refusals, other.num_refusals) == (0, 0)
        assert [int(event["choices"][0]["text"]) for event in events] == list(range(len(events)))


async def pass_health_checks(engine):
    num_checks = engine.num_checks
    await eventually(lambda: engine.num_checks >= num_checks + 10, "several health checks have passed", 60)


async def test_request_stays_on_a_leaving_instance_until_another_has_its_rank():
    async with stream_on_rank_1() as scene:
        scene.source.features += ", leaving"
        await pass_health_checks(scene.source)
        assert scene.other.num_refusals == 0
        await scene.resize(scene.other, 2)
        await eventually(lambda: scene.other.num_streams and not scene.source.num_streams, "the request has moved", 60)


async def test_failover_waits_for_the_rank_that_no_listed_instance_has_any_longer(monkeypatch):
    monkeypatch.setattr("kvferry.router.request.placement._FAILOVER_RETRY_SECONDS", 0.01)
    monkeypatch.setattr("kvferry.router.request.request_failures._MAX_FAILOVER_WAIT_SECONDS", 600)
    async with stream_on_rank_1() as scene:
        await scene.resize(scene.source, 1)
        scene.source.connection.abort()
        await pass_health_checks(scene.other)
        assert scene.other.num_refusals == 0
        await scene.resize(scene.other, 2)
        await eventually(lambda: scene.other.num_streams, "the request has failed over", 60)


async def test_request_does_not_leave_a_hung_instance_for_one_without_its_rank():
    async with stream_on_rank_1() as scene:
        [run] = scene.cluster.stall_listeners
        scene.cluster.report_stall(scene.source.url, PeerUnavailableError("the engine is hung"))
        await scene.source.wait_for_tokens()
        assert "failover" not in [span.name for span in run.timeline.spans]
