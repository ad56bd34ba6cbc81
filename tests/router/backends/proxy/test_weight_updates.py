"""One call brings a model's instances to a version of its weights, and no request runs on an instance that lacks it."""

import asyncio
import contextlib
import shutil
from collections import Counter

import pytest

from kvferry.cli import weights as weights_command
from kvferry.config import Engine
from kvferry.config.tools import WeightsConfig
from kvferry.errors import ConfigError
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.router.api.auth import StateKeys
from kvferry.router.backends.proxy.weights.plan import RECOVERY, Standing, WeightOrder, choose_batch, describe_progress
from kvferry.router.backends.vllm.monitor import Monitor
from kvferry.types import Role
from tests.fakes.cluster import eventually, serving
from tests.fakes.vllm import listening
from tests.fakes.weights import UpdatableEngine, describe_handle, write_checkpoint
from tests.support.redis_server import RedisServer

ADMIN = {"authorization": "Bearer operator"}
only_vllm = pytest.mark.parametrize("fleet", ["vllm"], indirect=True)


class Fleet:
    """Two prefill and two decode instances. Calls go to the router that started last."""

    def __init__(self, engine, stack, directory):
        self.engine = engine
        self.stack = stack
        self.directory = directory
        self.servers = {}
        self.redis = None
        self.router = None
        self.stop_router = None

    async def start(self):
        kept = {}
        for name in ("p", "p2", "d", "d2"):
            server = self.servers[name] = UpdatableEngine(self.engine, "prefill" if name[0] == "p" else "decode", kept)
            server.url = await self.stack.enter_async_context(listening(server))
        await self.start_router()

    async def start_router(self, order_key="from the state directory"):
        stack = await self.stack.enter_async_context(contextlib.AsyncExitStack())
        options = {"engine": Engine(self.engine), "admin_key": "operator", "keys": StateKeys(order_key=order_key)}
        for role in ("prefill", "decode"):
            options[role] = tuple(each.url for name, each in self.servers.items() if name[0] == role[0])
        if self.redis:
            options["listed_in"] = RedisDirectory(self.redis.url)
            stack.push_async_callback(options["listed_in"].close)
        self.router = await stack.enter_async_context(serving([], wait_ready=False, **options))
        self.stop_router = stack.aclose
        await eventually(lambda: sum(each.is_ready for each in self.registry.records.values()) == 4, "all are ready", 60)
        return self.router

    @property
    def registry(self):
        return self.router.router.cluster.registry

    def save(self, step):
        return write_checkpoint(self.directory / f"step-{step}", step)

    async def call(self, method="UpdateWeights", **fields):
        return await self.router.http.post(f"/admin/api/{method}", json=fields, headers=ADMIN)

    async def update(self, step, **fields):
        return await self.call(version=f"step-{step}", checkpoint=self.save(step), **fields)

    async def run_command(self, **options):
        config = WeightsConfig(router=str(self.router.http.base_url), admin_key="operator", **options)
        return await asyncio.to_thread(weights_command.run, config)

    async def generate(self, count=1, router=None):
        """Return the weights that have run any of these requests."""
        for server in self.servers.values():
            server.served.clear()
        for index in range(count):
            response = await (router or self.router).http.post("/v1/completions", json={"model": "m", "prompt": f"a{index}"})
            assert response.status_code == 200, response.text
        return {content for server in self.servers.values() for content in server.served}

    async def restart(self, name, checkpoint=""):
        server = self.servers[name]
        server.is_down = True
        await eventually(lambda: not self.registry.records[server.url].is_ready, "it is down", 60)
        server.restart(checkpoint)
        server.is_down = False
        await eventually(lambda: self.registry.records[server.url].is_ready, "it is up", 60)

    async def list_warnings(self):
        self.router.router.admin._clear_caches()
        return [each["message"] for each in (await self.call("GetCluster")).json()["warnings"]]

    def read(self):
        return [(server.content, server.is_paused) for server in self.servers.values()]

    async def wait_for(self, content):
        await eventually(lambda: self.read() == [(content, False)] * 4 and not self.registry.outdated, "all are updated", 60)


@pytest.fixture(params=["vllm", "sglang"])
async def fleet(request, tmp_path, monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.02)
    monkeypatch.setattr("kvferry.router.fleet.pairs._HEALTH_CHECK_SECONDS", 0.1)
    monkeypatch.setattr("kvferry.router.fleet.pairs._MIN_RETRY_SECONDS", 0.05)
    monkeypatch.setattr("kvferry.router.backends.proxy.weights.updater._CHECK_SECONDS", 0.05)
    monkeypatch.setattr("kvferry.router.backends.proxy.weights.updater._MIN_RETRY_SECONDS", 0.1)
    monkeypatch.setattr("kvferry.kvstore.directory.redis_link._CALL_SECONDS", 60.0)
    monkeypatch.setattr("kvferry.router.shared.state._WAIT_SECONDS", 20.0)
    async with contextlib.AsyncExitStack() as stack:
        yield Fleet(request.param, stack, tmp_path)


async def test_update_pauses_all_instances_holds_requests_and_reaches_a_restarted_instance(fleet):
    await fleet.start()
    slow = fleet.servers["d"]
    fleet.servers["d2"].gate = slow.gate
    slow.gate.clear()
    updating = asyncio.create_task(fleet.update(1))
    await eventually(lambda: "load" in slow.calls, "the load begins", 60)
    waiting = asyncio.create_task(fleet.generate())
    assert (await fleet.router.http.get("/ready")).status_code == 200
    slow.gate.set()
    operation = (await updating).json()["operation"]
    assert (operation["state"], operation["summary"]) == ("succeeded", "4 of 4 instances have step-1")
    assert await waiting == {1}
    assert slow.calls == ["pause wait" if fleet.engine == "vllm" else "pause retract", "load", "resume"]

    assert (await fleet.update(1)).status_code == 200
    assert slow.calls.count("load") == 1

    slow.gate.clear()
    fleet.servers["d2"].gate = asyncio.Event()
    await fleet.restart("d")
    assert await fleet.generate(8) == {1}
    assert any("'step-1'" in each and slow.url in each for each in await fleet.list_warnings())
    slow.gate.set()
    await fleet.wait_for(1)


@only_vllm
async def test_paused_instance_is_updated_and_sleeping_one_is_left_alone(fleet):
    await fleet.start()
    paused = fleet.servers["d"]
    paused.is_paused = True
    asleep = fleet.servers["p"]
    asleep.is_paused = True
    asleep.is_asleep = True
    response = await fleet.update(1)
    assert "it is asleep" in response.json()["message"]
    assert (paused.content, paused.is_paused) == (1, False)
    assert not asleep.calls


async def test_rolling_update_keeps_serving_and_stops_at_a_failure(fleet):
    await fleet.start()
    broken = fleet.servers["p"]
    broken.load_error = "out of memory"
    response = await fleet.update(1, rolling=True)
    assert response.status_code >= 500
    assert "out of memory" in response.json()["message"]
    assert [server.content for server in fleet.servers.values()] == [0, 0, 1, 0]
    assert not fleet.servers["p2"].calls
    assert await fleet.generate(4) <= {0, 1}
    broken.load_error = ""
    await fleet.wait_for(1)
    await eventually(lambda: fleet.router.router.backend._proxies[fleet.engine].weights.get("m").is_done, "the roll ends", 60)


@only_vllm
async def test_roll_reads_each_instance_a_number_of_times_that_does_not_grow_with_the_fleet(fleet, monkeypatch):
    await fleet.start()
    reads = Counter()
    refresh = Monitor.refresh_weights

    async def count(monitor):
        reads[monitor.client.name] += 1
        await refresh(monitor)

    monkeypatch.setattr(Monitor, "refresh_weights", count)
    assert (await fleet.update(1, rolling=True)).status_code == 200
    # These are for the call's checks, the start of the roll, the instance's own load, and the end.
    assert list(reads.values()) == [4] * 4


async def test_silent_instance_holds_up_no_other_and_is_resumed_when_it_returns(fleet):
    await fleet.start()
    silent = fleet.servers["d"]
    silent.gate.clear()
    updating = asyncio.create_task(fleet.update(1))
    await eventually(lambda: "load" in silent.calls, "the load begins", 60)
    assert await fleet.generate(2) == {1}
    silent.is_down = True
    silent.gate.set()
    assert (await updating).status_code >= 500
    assert (await fleet.update(1)).status_code == 200
    assert silent.is_paused
    silent.is_down = False
    await fleet.wait_for(1)


async def test_name_of_an_earlier_version_is_accepted_only_for_its_own_weights(fleet):
    await fleet.start()
    await fleet.update(1)
    await fleet.update(2)
    for source in ({"checkpoint": fleet.save(3)}, {"handle": describe_handle("step-1", "weight")}):
        reused = await fleet.call(version="step-1", **source)
        assert "already names other weights" in reused.json()["message"]
    assert (await fleet.update(1)).status_code == 200
    assert await fleet.generate(2) == {1}


@only_vllm
async def test_wanted_version_is_accepted_only_for_its_own_weights(fleet):
    await fleet.start()
    await fleet.update(1)
    others = ({"checkpoint": fleet.save(2)}, {"checkpoint": "hub/name"}, {"handle": describe_handle("step-1", "weight")})
    for _ in range(2):
        for source in others:
            assert (await fleet.call(version="step-1", **source)).status_code == 400
        assert (await fleet.call(version="step-1")).status_code == 200  # This order has no checkpoint.
    assert (await fleet.update(1)).status_code == 200
    await fleet.restart("d")
    await fleet.wait_for(1)


@only_vllm
async def test_version_that_a_trainer_has_loaded_is_not_given_to_a_checkpoint(fleet):
    await fleet.start()
    fleet.servers["d"].version = "step-1"
    assert (await fleet.update(1)).status_code == 400
    assert not any(server.calls for server in fleet.servers.values())


@only_vllm
async def test_failed_version_is_free_unless_its_load_has_ended_late(fleet):
    await fleet.start()
    for server in fleet.servers.values():
        server.load_error = "timed out"
    for step in (1, 2):
        assert (await fleet.call(version="late", checkpoint=fleet.save(step))).status_code >= 500
    for server in fleet.servers.values():
        server.load_error = ""
    await fleet.servers["d"].load(fleet.save(2), "late")
    assert (await fleet.call(version="late", checkpoint=fleet.save(1))).status_code == 400
    assert (await fleet.call(version="late", checkpoint=fleet.save(2))).status_code == 200
    await fleet.wait_for(2)


async def test_unusable_weights_leave_the_fleet_serving_its_version(fleet):
    await fleet.start()
    await fleet.update(1)
    missing = await fleet.call(version="step-2", checkpoint=str(fleet.directory / "typo"))
    assert "it is not a directory" in missing.json()["message"]
    reused = await fleet.call(version="step-1", checkpoint=fleet.save(2))
    assert "already names other weights" in reused.json()["message"]
    assert all(server.calls.count("load") == 1 for server in fleet.servers.values())

    for server in fleet.servers.values():
        server.load_error = "shape mismatch"
    assert "shape mismatch" in (await fleet.update(2)).json()["message"]
    assert (await fleet.call("GetCluster")).json()["wantedWeights"] == {"m": "step-1"}
    assert await fleet.generate(2) == {1}


@only_vllm
@pytest.mark.parametrize("previous", ["intact", "none", "deleted"])
async def test_failed_update_reports_whether_the_instances_serve_again(fleet, capsys, previous):
    await fleet.start()
    if previous != "none":
        await fleet.update(1)
    if previous == "deleted":
        shutil.rmtree(fleet.directory / "step-1")
    for server in fleet.servers.values():
        server.load_error = "out of memory"
        server.is_damaged_by_failure = previous != "intact"
    assert await fleet.run_command(version="step-2", checkpoint=fleet.save(2)) == 1
    output = capsys.readouterr().out
    if previous == "intact":
        assert "step-1 serves again" in output
        return
    assert "serves again" not in output
    assert "4 of 4 instances are out of service" in output
    assert RECOVERY in output
    assert len(fleet.registry.outdated) == 4

    for server in fleet.servers.values():
        server.load_error = ""
    assert (await fleet.update(3)).status_code == 200
    await fleet.wait_for(3)


@only_vllm
async def test_checkpoint_is_refused_before_the_pause_if_the_loader_cannot_reload(fleet):
    await fleet.start()
    for server in fleet.servers.values():
        server.restart(start_only_format="sharded_state")
    assert "--load-format sharded_state" in (await fleet.update(1)).json()["message"]
    assert not any(server.calls for server in fleet.servers.values())


async def test_handle_that_lacks_a_tensor_is_refused_before_any_instance_is_paused(fleet):
    await fleet.start()
    for server in fleet.servers.values():
        server.restart(fleet.save(0))
    response = await fleet.call(version="step-1", handle=describe_handle("step-1"))
    assert "it lacks the tensor 'weight'" in response.json()["message"]
    assert not any(server.calls for server in fleet.servers.values())


@only_vllm
async def test_overwritten_checkpoint_is_not_replayed_under_the_old_version(fleet):
    await fleet.start()
    await fleet.update(1)
    write_checkpoint(fleet.directory / "step-1", 2)
    await fleet.restart("d")
    url = fleet.servers["d"].url
    await eventually(lambda: "no longer has the weights" in fleet.registry.outdated.get(url, ""), "the repair fails", 60)
    assert (fleet.servers["d"].content, await fleet.generate(4)) == (0, {1})


async def test_instance_that_starts_from_a_new_checkpoint_is_held_instead_of_overwritten(fleet):
    await fleet.start()
    for server in fleet.servers.values():
        server.restart(fleet.save(0))
    await fleet.update(1)
    await fleet.update(2)
    for step in (0, 1):
        await fleet.restart("d", fleet.save(step))
        await fleet.wait_for(2)
    await fleet.restart("d", fleet.save(7))
    deployed = fleet.servers["d"]
    await eventually(lambda: "has never had" in fleet.registry.outdated.get(deployed.url, ""), "it is held", 60)
    assert (deployed.content, await fleet.generate(4)) == (7, {2})
    assert (await fleet.update(2)).status_code == 200
    await fleet.wait_for(2)


async def test_trainer_that_updates_the_instances_itself_names_the_wanted_version(fleet):
    await fleet.start()
    known = [fleet.servers["p"], fleet.servers["d"]]
    for server in known:
        server.content = 1
        server.version = "step-1"
    operation = (await fleet.call(like_instance=known[0].url)).json()["operation"]
    assert (operation["summary"], len(operation["notes"])) == ("2 of 4 instances have step-1", 2)
    assert await fleet.generate(8) == {1}

    for server in known:
        server.is_paused = True
    await eventually(lambda: all(fleet.registry.is_engine_paused(each.url) for each in known), "both are paused", 60)
    waiting = asyncio.create_task(fleet.generate())
    operation = (await fleet.call(version="step-2", hold_requests=True)).json()["operation"]
    assert "`kvferry weights --clear`" in operation["notes"][-1]
    for server in known:
        server.content = 2
        server.version = "step-2"
        server.is_paused = False
    assert await waiting == {2}
    assert not any(server.calls for server in fleet.servers.values())

    await fleet.call(clear=True)
    assert not fleet.registry.outdated


async def test_only_a_flag_takes_a_model_out_of_service_and_status_then_fails(fleet):
    async def is_failing():
        fleet.router.router.admin._clear_caches()
        warnings = (await fleet.call("GetCluster")).json().get("warnings", ())
        return any(each["severity"] == "error" and each.get("affectsClients") for each in warnings)

    await fleet.start()
    assert (await fleet.call(version="list")).status_code == 400
    fleet.servers["p"].version = "only on a prefill instance"
    assert (await fleet.call(like_instance=fleet.servers["p"].url)).status_code == 400
    fleet.servers["p"].version = ""
    assert await fleet.generate(2) == {0}
    assert not await is_failing()
    assert (await fleet.call(version="list", hold_requests=True)).status_code == 200
    assert await is_failing()
    await fleet.call(clear=True)
    assert not await is_failing()


async def test_restarted_router_without_a_directory_finishes_the_update(fleet, monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.proxy.weights.leases._LEASE_SECONDS", 0.2)
    await fleet.start()
    slow = fleet.servers["d"]
    slow.gate.clear()
    await fleet.update(1, background=True)
    await eventually(lambda: "load" in slow.calls, "the load begins", 60)
    await fleet.stop_router()
    assert slow.is_paused
    slow.gate.set()
    await fleet.start_router()
    await fleet.wait_for(1)


@only_vllm
async def test_router_ignores_a_copy_that_was_signed_without_its_own_order_key(fleet):
    """Both routers have the same admin key, and so the audit key that engines have too."""
    await fleet.start()
    await fleet.update(1)
    await fleet.stop_router()
    await fleet.start_router(order_key="another")
    assert fleet.router.router.backend.vllm.weights.get("m") is None


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed (apt-get install redis-server)")
@only_vllm
async def test_other_routers_follow_an_update(fleet):
    fleet.redis = RedisServer(fleet.directory)
    fleet.stack.callback(fleet.redis.kill)
    await eventually(fleet.redis.socket.exists, "Redis listens")
    await fleet.start()
    first = fleet.router
    await fleet.start_router()
    await eventually(first.router.cluster.peers.has_any, "the routers know each other", 60)
    fleet.servers["d2"].load_error = "out of memory"
    assert (await fleet.update(1)).status_code >= 500
    assert await fleet.generate(8, first) == {1}
    fleet.servers["d2"].load_error = ""
    await fleet.wait_for(1)


@only_vllm
async def test_command_shows_progress_and_the_weights_of_each_instance(fleet, capsys):
    await fleet.start()
    assert await fleet.run_command(version="step-1", checkpoint=fleet.save(1)) == 0
    assert capsys.readouterr().out.splitlines()[-1] == "4 of 4 instances have step-1"
    assert await fleet.run_command() == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "m: step-1 is wanted"
    assert sorted(lines[1:]) == sorted(f"  {each.url}: step-1, ready" for each in fleet.servers.values())


@only_vllm
async def test_command_and_status_explain_that_the_wanted_checkpoint_is_gone(fleet, capsys):
    await fleet.start()
    await fleet.update(1)
    shutil.rmtree(fleet.directory / "step-1")
    await fleet.restart("d")
    url = fleet.servers["d"].url
    await eventually(lambda: "not a directory" in fleet.registry.outdated.get(url, ""), "the repair fails", 60)
    assert any("`kvferry weights --clear`" in each for each in await fleet.list_warnings())
    assert await fleet.run_command() == 0
    assert "not a directory" in capsys.readouterr().out


def test_command_says_that_its_version_is_missing():
    with pytest.raises(ConfigError, match="VERSION is missing"):
        weights_command.run(WeightsConfig(checkpoint="/models/step-1"))


def test_interrupted_command_says_that_the_update_goes_on(monkeypatch, capsys):
    async def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(weights_command.AdminClient, "call", interrupt)
    with pytest.raises(KeyboardInterrupt):
        weights_command.run(WeightsConfig(version="step-1", router="http://127.0.0.1:1", admin_key="operator"))
    assert "it goes on" in capsys.readouterr().err


def test_progress_agrees_in_number():
    assert describe_progress("v1", 1, 1) == "1 of 1 instance has v1"
    assert describe_progress("v1", 0, 2) == "0 of 2 instances have v1"


@only_vllm
async def test_bad_calls_are_refused_before_any_instance_is_called(fleet):
    await fleet.start()
    bad = (
        {},
        {"version": "a", "clear": True},
        {"version": "a\n"},
        {"version": "a" * 181},
        {"checkpoint": "/a", "clear": True},
        {"version": "a", "checkpoint": "/a", "handle": "b"},
        {"version": "a", "rolling": True},
        {"version": "a", "checkpoint": "/a", "hold_requests": True},
        {"version": "a", "checkpoint": "/a", "in_flight": "later"},
    )
    assert [(await fleet.call(**fields)).status_code for fields in bad] == [400] * len(bad)
    assert (await fleet.call(version="a", model="other")).status_code == 404
    assert (await fleet.router.http.post("/admin/api/UpdateWeights", json={"version": "a"})).status_code in (401, 403)
    assert not any(server.calls for server in fleet.servers.values())


def test_roll_keeps_both_roles_on_both_versions_for_as_long_as_possible():
    order = WeightOrder("m", "new", 1, checkpoint="/a", is_rolling=True, tolerated=("old",))
    roles = {"p1": Role.PREFILL, "p2": Role.PREFILL, "d1": Role.DECODE, "d2": Role.DECODE, "d3": Role.DECODE, "d4": Role.DECODE}
    updated = []
    while batch := choose_batch(
        order, [Standing(name, role, "new" if name in updated else "old", False, False) for name, role in roles.items()]
    ):
        updated += batch
    assert updated == ["d1", "p1", "d2", "d3", "p2", "d4"]
