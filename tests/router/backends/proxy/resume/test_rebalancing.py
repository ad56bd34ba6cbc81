"""A stream moves off an instance that is much slower than its peer, but only where that cannot harm it."""

import asyncio
import contextlib
import logging
from types import SimpleNamespace

import msgspec
import pytest
from aiohttp import web

from kvferry.common.protocol.engine_report import EngineReport
from kvferry.common.protocol.features import FeatureOff, OptionalFeature
from kvferry.common.protocol.steps import StepTotals
from kvferry.common.protocol.trails import ACTION_HEADER, FEATURES_HEADER, Action, Computation, Output, Record
from kvferry.router.backends.proxy.resume.trail import Trail
from kvferry.router.estimates.fits import Ratio
from tests.fakes.cluster import eventually, stream_events
from tests.fakes.counting_engine import CountingEngine
from tests.fakes.pools import fake_pool

OTHER_CONNECTOR = {"do_remote_prefill": True, "remote_request_id": "kv"}
KEPT = OTHER_CONNECTOR | {"remote_host": "127.0.0.1", "remote_port": 1, "remote_other_ranks": []}


class PooledEngine(CountingEngine):
    """Reports steps of ``step_seconds``, and responds to the prefill request of a move with ``params``."""

    params = KEPT
    step_seconds = 0.08
    num_ranks = 1
    num_checks = 0
    num_offers = 0
    num_resumes = 0

    async def handle(self, request):
        action = request.headers.get(ACTION_HEADER, "").partition(" ")[0]
        if request.path == "/health":
            self.num_checks += 1
            num_steps = 100 * self.num_checks
            steps = StepTotals(num_steps, num_steps * self.step_seconds, num_sequences=num_steps)
            return web.Response(body=EngineReport(1, {1: steps}).encode(), headers={FEATURES_HEADER: self.features})
        if request.path == "/metrics" and self.num_ranks > 1:
            response = await super().handle(request)
            for rank in range(self.num_ranks):
                response.text += f'vllm:num_requests_running{{engine="{rank}",model_name="m"}} 0.0\n'
            return response
        self.num_resumes += action == Action.RESUME
        if action != Action.PREFILL:
            return await super().handle(request)
        self.num_offers += 1
        return web.json_response({"kv_transfer_params": self.params})


@pytest.fixture(autouse=True)
def _without_sidecars(monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.vllm.backend.VllmBackend.release", lambda *_: None)
    monkeypatch.setattr("kvferry.router.backends.vllm.backend.VllmBackend.fetch_report", lambda *_: None)


@contextlib.asynccontextmanager
async def stream_on_slow_instance(*verdicts, prepare=lambda _: None, rank=None):
    """Start a stream on the only unpaused instance, which is the slower one. The answer must be whole in the end."""
    queue = asyncio.Queue()
    for verdict in verdicts:
        queue.put_nowait(verdict)
    async with fake_pool([PooledEngine(queue), PooledEngine(queue)], [{"paused": True, "step_seconds": 0.01}]) as pool:
        target, source = pool.servers
        [router] = pool.routers
        await pool.wait_for_duties("-d")
        if rank is not None:
            source.num_ranks = rank + 1
            await eventually(lambda: pool.get_record(source).num_ranks > rank, "the ranks are known")
            router.http.headers["x-data-parallel-rank"] = str(rank)
        asking = asyncio.create_task(router.ask(stream=True, max_tokens=None))
        await eventually(lambda: source.num_tokens > 3, "the stream has started")
        cluster = router.cluster.router.cluster
        [run] = cluster.stall_listeners
        scene = SimpleNamespace(pool=pool, router=router, cluster=cluster, source=source, target=target, run=run)
        prepare(scene)
        await pass_health_checks(source, 2)
        target.paused = False
        await pool.wait_for_duties("dd")
        try:
            yield scene
        finally:
            source.is_finishing = True
            target.is_finishing = True
            texts = [event["choices"][0]["text"] for event in stream_events(await asking)]
        assert texts == [*map(str, range(len(texts)))]
        assert (run.attempts, run.num_failovers) == (1, 0)
        assert "failover" not in [span.name for span in run.timeline.spans]
        metrics = await router.cluster.metrics()
        assert "kvferry_stream_failovers_total{" not in metrics
        assert "kvferry_request_retries_total{" not in metrics


async def pass_health_checks(server, count=4):
    num_checks = server.num_checks
    await eventually(lambda: server.num_checks >= num_checks + count, "several health checks have passed")


async def wait_for_outcome(scene, outcome):
    await eventually(lambda: scene.router.counted(f'duty_moves_total{{outcome="{outcome}"}}'), f"the stream has {outcome}")


def list_complaints(caplog):
    return [each.message for each in caplog.records if each.levelno >= logging.WARNING and ".request." in each.name]


async def test_stream_moves_with_its_kv_and_is_no_failover(caplog):
    async with stream_on_slow_instance("accept") as scene:
        await wait_for_outcome(scene, "moved")
        await eventually(lambda: not scene.source.num_streams, "the source is released")
        assert (scene.source.num_offers, scene.target.num_streams) == (1, 1)
        assert "move" in [span.name for span in scene.run.timeline.spans]
    assert not list_complaints(caplog)


@pytest.mark.parametrize("verdicts", [["refuse"], []], ids=["refused", "too slow"])
async def test_stream_stays_and_backs_off_if_the_target_does_not_take_over(verdicts, caplog, monkeypatch):
    if not verdicts:
        monkeypatch.setattr("kvferry.router.backends.proxy.resume.rebalancing.MOVE_SECONDS", 0.3)
    async with stream_on_slow_instance(*verdicts) as scene:
        await wait_for_outcome(scene, "stayed")
        await pass_health_checks(scene.source)
        assert (scene.source.num_offers, scene.source.num_streams) == (1, 1)
    assert not list_complaints(caplog)


@pytest.mark.parametrize("params", [None, OTHER_CONNECTOR], ids=["no KV", "another connector"])
async def test_target_gets_no_request_if_the_source_does_not_hand_off_all_kv(params):
    async with stream_on_slow_instance("accept", prepare=lambda scene: setattr(scene.source, "params", params)) as scene:
        await wait_for_outcome(scene, "stayed")
        assert scene.target.num_resumes == 0


def slow_down_the_link(scene, _):
    scene.cluster.scheduler.get_profile(scene.pool.get_record(scene.source).instance).kv_bytes_per_token = Ratio(1e11)


def turn_off_moves_with_kv(scene, _):
    scene.pool.get_record(scene.source).features_off = (FeatureOff(OptionalFeature.MOVES_WITH_KV, "the prefix cache is off"),)


OBSTACLES = {
    "target without proof": lambda scene, _: setattr(scene.target, "features", "resume"),
    "source without proof": lambda scene, _: setattr(scene.source, "features", "resume"),
    "near its limit": lambda _, monkeypatch: monkeypatch.setattr(Trail, "read_limit", lambda _: 20),
    "equal speed": lambda scene, _: setattr(scene.target, "step_seconds", scene.source.step_seconds),
    "slow link": slow_down_the_link,
    "no moves with KV": turn_off_moves_with_kv,
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
async def test_stream_is_not_paused_for_a_move_that_could_harm_it(obstacle, monkeypatch):
    async with stream_on_slow_instance("accept", prepare=lambda scene: OBSTACLES[obstacle](scene, monkeypatch)) as scene:
        await pass_health_checks(scene.source)
        assert (scene.source.num_offers, scene.target.num_resumes) == (0, 0)


async def test_stream_moves_only_to_an_instance_that_has_its_named_rank():
    async with stream_on_slow_instance("accept", rank=1) as scene:
        await pass_health_checks(scene.source, 10)
        assert (scene.source.num_offers, scene.target.num_resumes) == (0, 0)
        scene.target.num_ranks = 2
        await wait_for_outcome(scene, "moved")


def test_trail_reads_the_resolved_limit_and_not_a_text_that_looks_like_one():
    trail = Trail("id")
    trail.extend(msgspec.json.encode(Record(outputs=(Output([1], text='"max_tokens":5'),))) + b"\n")
    assert trail.read_limit() == float("inf")
    trail.extend(msgspec.json.encode(Record(outputs=(Output([2], computation=Computation(max_tokens=70)),))) + b"\n")
    assert trail.read_limit() == 70
