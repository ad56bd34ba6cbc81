"""A fleet keeps serving through errors in its background loops, and ``kvferry status`` names them."""

import asyncio
import contextlib
import inspect
import sys
from unittest import mock

import pytest

from kvferry.cli import main
from kvferry.common import supervisor
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.router.admission import peers
from kvferry.workers.features import journal
from kvferry.workers.features import loops as engine_loops
from tests.fakes import vllm
from tests.fakes.cluster import eventually, serving
from tests.fakes.features import ReportingVllm
from tests.kvstore.daemon.cluster import POOL_BYTES, Cluster, hand_off
from tests.router.admin.api_rig import KEY, admin_api
from tests.router.shared.replica_rig import needs_redis
from tests.support.daemons import Daemon
from tests.support.loops import Plant, PlantedError, find_all_loops
from tests.support.redis_server import RedisServer

pytestmark = pytest.mark.usefixtures("supervised")

BROKEN_SAMPLER = """
import sys
from kvferry.cli import main
from kvferry.kvstore.daemon.fabric import FabricMonitor

refresh = FabricMonitor.refresh

async def fail_once(self):
    FabricMonitor.refresh = refresh
    raise KeyError

FabricMonitor.refresh = fail_once
sys.exit(main(sys.argv[sys.argv.index("daemon") :]))
"""


@pytest.fixture
def status_shows(capsys):
    async def wait(router, text):
        async with asyncio.timeout(60):
            while True:
                await asyncio.to_thread(main, ["status", f"--router={router.http.base_url}"])
                if text in " ".join(capsys.readouterr().out.split()):
                    return
                await asyncio.sleep(0.2)

    return wait


@pytest.fixture
async def redis(tmp_path):
    """The URL of a Redis, and a directory in it."""
    server = RedisServer(tmp_path)
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(server.kill)
        await eventually(server.socket.exists, "Redis listens", 60)
        directory = RedisDirectory(server.url)
        stack.push_async_callback(directory.close)
        yield server.url, directory


async def test_router_serves_after_an_error_in_its_duty_log(status_shows):
    async with vllm.vllm_cluster([{}], [{}]) as router:
        with mock.patch.object(router.cluster.router.admin._duties, "track", side_effect=KeyError) as track:
            await eventually(lambda: track.called, "the error is raised", 60)
            track.reset_mock(side_effect=True)
            await eventually(lambda: track.called, "the tracking goes on", 30)
        assert (await router.ask()).is_success
        await status_shows(router, "the tracking of health and duties (KeyError)")
        assert "health and duties" in str((await router.http.get("/ready")).json()["warnings"])


@pytest.mark.slow
async def test_sidecar_survives_an_error_in_its_sampler_of_nic_counters(tmp_path, monkeypatch, status_shows):
    monkeypatch.setenv("KVFERRY_ADMIN_KEY", KEY)
    async with admin_api(tmp_path) as admin:
        daemon = Daemon("d", tmp_path, admin.sidecars.target, within=(sys.executable, "-c", BROKEN_SAMPLER))
        admin.sidecars.stack.push_async_callback(daemon.close)
        await daemon.ready(admin.router.directory)
        await status_shows(admin.router, "In the sidecar d, an internal error has interrupted the sampling of NIC counters")


async def test_status_names_an_engines_loop_until_it_recovers(monkeypatch, status_shows):
    monkeypatch.setattr(vllm, "FakeVllm", ReportingVllm)
    monkeypatch.setattr(journal, "_journals", {})
    monkeypatch.setenv(journal._VARIABLE, "an-earlier-engine /proc/self/fd/0")
    monkeypatch.setattr(engine_loops, "_CHECK_SECONDS", 0.05)
    engine_loops.report_failing_loops()
    supervisor.report_failure("the liveness check", PlantedError())
    async with vllm.vllm_cluster([{}], [{"off": journal.open_journal().list_off()}]) as router:
        await status_shows(router, "background_work, because an internal error has interrupted the liveness check")
    monkeypatch.setattr(supervisor, "RECOVERY_SECONDS", 0)
    await eventually(lambda: not journal.open_journal().list_off(), "the report is withdrawn", 60)


@needs_redis
async def test_status_names_another_routers_loop(redis, status_shows):
    _, directory = redis
    async with (
        serving([], wait_ready=False, listed_in=directory) as one,
        serving([], wait_ready=False, listed_in=directory) as other,
    ):

        def publish_failure():  # Both routers have this process's supervisor.
            with mock.patch.object(peers, "describe_failures", return_value="a loop is failing"):
                other.router.cluster.peers._publish()

        other.router.cluster.shared.publishers.append(publish_failure)
        await status_shows(one, "a loop is failing")


@needs_redis
@pytest.mark.slow
async def test_fleet_serves_through_one_error_and_a_lasting_one_in_each_loop(redis, tmp_path, monkeypatch, status_shows):
    monkeypatch.setattr(supervisor, "_MAX_PAUSE_SECONDS", 0.02)
    loops = [each for each in find_all_loops() if each.policy == "restarting" and each.module.startswith(("router", "kvstore"))]
    plants = [Plant(each, monkeypatch) for each in loops if inspect.iscoroutinefunction(each.load())]
    url, directory = redis
    (bucket := tmp_path / "bucket").mkdir()
    async with vllm.vllm_cluster([{}], [{}], listed_in=directory) as router, contextlib.AsyncExitStack() as stack:
        sidecars = Cluster(tmp_path, directory, stack)
        tiers = {"disk_dir": tmp_path / "disk", "disk_bytes": 16 * POOL_BYTES, "object_url": bucket.as_uri()}
        await sidecars.sidecar("a", directory=url, store_bytes=POOL_BYTES, **tiers)
        await sidecars.sidecar("b", directory=url)
        prefill = await sidecars.engine("a", 1)
        decode = await sidecars.engine("b", 1)
        await sidecars.store(prefill[0][0], 0)
        await hand_off(prefill, decode)
        running = [plant for plant in plants if plant.tasks]
        assert len(running) >= 25
        for number, plant in enumerate(running):
            await raise_until_restarted(plant, 1)
            assert f"{plant.name} (PlantedError)" in supervisor.describe_failures()
            plant.is_lasting = True
            await raise_until_restarted(plant, 3)
            assert (await router.ask()).is_success, plant.name
            await hand_off(prefill, decode, f"r{number}")
            await status_shows(router, f"{plant.name} (PlantedError)")
            plant.is_lasting = False
        await sidecars.sidecar("c", directory=url)
        await hand_off(await sidecars.engine("c", 1), decode, "new")
        await status_shows(router, "In the sidecar c,")
        assert {each.error_type for each in supervisor._failures.values()} == {"PlantedError"}


async def raise_until_restarted(plant, num_restarts):
    await eventually(lambda: plant.tasks, f"{plant.name} runs", 60)
    num_starts = plant.num_starts + num_restarts * len(plant.tasks)
    async with asyncio.timeout(60):
        while plant.num_starts < num_starts:  # The Redis client takes an error within a call for an outage.
            plant.raise_error()
            await asyncio.sleep(0.03)
