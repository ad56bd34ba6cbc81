"""Every background loop is supervised. tests/router/test_failing_loops.py plants errors in a running fleet."""

import asyncio
import inspect
import os
import subprocess
import sys
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest

from kvferry.clock import ManualClock
from kvferry.common import supervisor
from kvferry.common.supervisor import describe_failures, restarting, surviving
from tests.sim.loop import SimLoop
from tests.support.loops import PlantedError, find_all_loops, find_loops

# One worker runs these tests, so that it searches the source for loops only once.
pytestmark = [pytest.mark.usefixtures("supervised"), pytest.mark.xdist_group("supervisor")]

# These look like background loops, but end with one request, connection or operation, or their caller handles their errors.
OWNED = {
    "kvstore.arena:_touch_backed",
    "kvstore.daemon.handoff.peers:Peers._run",
    "kvstore.daemon.replication.migration:Migration.run",
    "kvstore.daemon.tiers.disk_blocks:DiskBlocks._run_updates",
    "kvstore.daemon.tiers.disk_restore:Restore.run",
    "kvstore.daemon.tiers.drives:_wait_until_usable",
    "kvstore.objects.scanner:Scanner.run",
    "kvstore.progress:Progress.watch_thread.watch",
    "proto.codec.tls:SecureChannel.close",
    "router.admin.control.erasing:_follow",
    "router.backends.proxy.aborts.tracker:AbortTracker._end_at_instance",
    "router.backends.proxy.backend:ProxyBackend._watch_absent",
    "router.backends.proxy.kv_events:CacheMirror._await_disconnect",
    "router.backends.proxy.kv_events:CacheMirror._read_events",
    "router.backends.proxy.kv_events:CacheMirror._subscribe",
    "router.backends.proxy.mirrors.feed:FeedMirror._subscribe",
    "router.backends.proxy.weights.updater:WeightUpdater._update_all",
    "router.request.step_tasks:StepTasks._run",
    "router.shared.streams:Pump.receive",
    "router.shared.streams:Pump.send",
    "transfer.exchange.serial:Serial.run",
    "workers.client.sidecar.thread_channels:ThreadChannels.close",
    "workers.feed.route:_wait_for_disconnect",
    "workers.feed.route:write_frames",
    "workers.handoff.direct.nixl:_Source.run",
    "workers.resume.server_sockets:SocketGroup._serve_scope.fill_inbox",
    "workers.resume.server_sockets:_forward",
    "workers.attachment:keep_attached",
    "workers.sglang.handoff.decode:DecodeManager._recompute",
    "workers.vllm.server.shutdown:_hold",
    "workers.vllm.server.shutdown:_leave",
    "workers.vllm.store.index:Indexes._flush",
    "workers.vllm.store.index:Indexes.close",
}

ESSENTIAL = """
import asyncio, threading, time
from kvferry.common.supervisor import essential

@essential("the guard")
def in_thread():
    raise KeyError("planted")

@essential("the guard")
async def in_task():
    raise KeyError("planted")

threading.Thread(target={}).start()
time.sleep(100)
"""


@pytest.fixture
def clock(monkeypatch):
    clock = ManualClock()
    monkeypatch.setattr(supervisor, "time", SimpleNamespace(monotonic=clock.now, sleep=clock.advance))
    return clock


def test_every_background_loop_is_supervised():
    unsupervised = {str(loop) for loop in find_all_loops() if not loop.policy}
    assert unsupervised == OWNED, "use @restarting or @essential, or list the function in OWNED"


@pytest.mark.parametrize(
    "source",
    [
        "async def f():\n while True: await g()",
        "async def f():\n for _ in count(): await g()",
        "def f():\n while not stop.wait(1): g()",
        "def f():\n while busy: g()\nThread(target=f)",
        "class A:\n async def f(self):\n  while busy: await g()\n def start(self): tasks.create_task(self.f())",
    ],
)
def test_search_finds_a_new_loop(source):
    assert [loop.policy for loop in find_loops("new", source)] == [""]


@pytest.mark.parametrize("num_errors", [1, 20])
async def test_each_loop_restarts_and_is_named_or_says_why_and_exits(num_errors, clock, monkeypatch, caplog):
    monkeypatch.setattr(supervisor, "_MAX_PAUSE_SECONDS", 0)
    monkeypatch.setattr(os, "_exit", sys.exit)
    for loop in (each for each in find_all_loops() if each.policy):
        try:
            supervised = loop.load()
        except ModuleNotFoundError as error:
            if error.name in ("sglang", "vllm"):
                continue
            raise
        is_async = inspect.iscoroutinefunction(supervised)
        body = (mock.AsyncMock if is_async else mock.Mock)(side_effect=[PlantedError] * num_errors + ["recovered"])
        loop.replace_body(monkeypatch, body)
        clock.advance(supervisor.RECOVERY_SECONDS)
        caplog.clear()
        try:
            outcome = await supervised() if is_async else supervised()
        except SystemExit:
            outcome = "exited"
        [record] = caplog.records
        assert loop.name in record.getMessage()
        assert record.exc_info[0] is PlantedError
        if loop.policy == "essential":
            assert (outcome, body.call_count) == ("exited", 1), loop
        else:
            assert outcome == "recovered", loop
            assert f"interrupted {loop.name} (PlantedError);" in describe_failures()


@pytest.mark.parametrize("target", ["in_thread", "lambda: asyncio.run(in_task())"])
def test_essential_loop_ends_a_real_process(target):
    ended = subprocess.run([sys.executable, "-c", ESSENTIAL.format(target)], capture_output=True, text=True, check=False)
    assert ended.returncode == 70
    assert "exiting after an internal error in the guard" in ended.stderr
    assert "KeyError: 'planted'" in ended.stderr


def test_lasting_error_backs_off_and_is_logged_once_a_minute(clock, caplog):
    starts = []

    @restarting("sampling")
    def sample():
        starts.append(clock.now())
        if clock.now() < 100:
            raise KeyError("a prompt")

    sample()
    assert starts[:4] == pytest.approx([0, 0.1, 0.3, 0.7])
    assert starts[-1] - starts[-2] == pytest.approx(10)
    assert len(caplog.records) == 2
    assert describe_failures() == "an internal error has interrupted sampling (KeyError); see its log"
    clock.advance(60)
    assert not describe_failures()


async def test_error_in_the_clean_up_does_not_lose_a_cancellation():
    @restarting("polling")
    async def poll():
        try:
            await asyncio.Event().wait()
        finally:
            raise PlantedError

    task = asyncio.create_task(poll())
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(PlantedError):
        await task


async def test_error_in_a_loops_task_group_restarts_it():
    job = mock.AsyncMock(side_effect=PlantedError)

    @restarting("polling")
    async def poll():
        async with asyncio.TaskGroup() as tasks:
            while not job.called:
                tasks.create_task(job())
                await asyncio.sleep(100)

    await poll()
    assert "polling (PlantedError)" in describe_failures()


@pytest.mark.parametrize("policy", [restarting, supervisor.essential])
def test_simulations_see_every_error(policy):
    @policy("polling")
    async def poll():
        with surviving("a job"):
            raise PlantedError
        raise PlantedError

    loop = SimLoop(Random(0))
    with pytest.raises(PlantedError):
        loop.run_until_complete(poll())
    loop.close()
    assert [error.partition(":")[0] for error in loop.errors] == ["internal error in a job", "internal error in polling"]
