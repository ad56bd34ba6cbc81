"""``kvferry verify`` half-way through a rollout, through a load balancer whose routers run two releases."""

import asyncio
import contextlib
import json
import os
from types import SimpleNamespace
from unittest import mock

import httpx
import pytest
import pytest_asyncio

from tests.fakes.balancer import balancing
from tests.fakes.verify import ADMIN_KEY, AUDIT_KEY, CONTINUATIONS, find_faults, select, verify
from tests.fakes.vllm import free_port, router_process
from tests.support import released
from tests.support.daemons import Daemon
from tests.support.redis_server import RedisServer
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.deployment import Instance
from tests.vllm.support.engines import POOL_BYTES
from tests.vllm.support.installed import IS_OFFICIAL, PYTHON
from tests.vllm.support.planting import EXTENSION, LAYER, planting
from tests.vllm.support.servers import minimal_config, ready, serving
from tests.vllm.support.verifying import wait_until_listed

pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
    pytest.mark.asyncio(loop_scope="module"),
]

RELEASED = "decode-1"
FLAGS = {"prefill-0": (), "decode-0": ("--api-server-count=2", EXTENSION), RELEASED: ()}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fleet(tmp_path_factory):
    folder = tmp_path_factory.mktemp("verify")
    model = tiny_llama(folder / "model", head_dim=32)
    checkout = released.check_out(folder / "released", "4d4d3033")
    released.backport_checkpoint_digest(folder / "released")
    async with contextlib.AsyncExitStack() as stack:
        redis = RedisServer(folder)
        stack.callback(redis.kill)
        stack.enter_context(mock.patch.dict(os.environ, KVFERRY_AUDIT_KEY=AUDIT_KEY))
        instances = {}
        for name, flags in FLAGS.items():
            port = free_port()
            within = checkout if name == RELEASED else ()
            options = f"--role={name.partition('-')[0]}", f"--engine-url={port}", "--store-bytes=32MiB", "--path=tcp"
            sidecar = Daemon(name, folder, redis.url, *options, pool_bytes=POOL_BYTES)
            stack.push_async_callback(sidecar.close)
            log = folder / f"{name}.serve.log"
            server = serving(model, log, minimal_config(sidecar), *flags, port=port, within=within, forks=not within)
            http = httpx.AsyncClient(base_url=await stack.enter_async_context(server), timeout=600, trust_env=False)
            instances[name] = Instance(await stack.enter_async_context(http), log)
        await ready([each.url for each in instances.values()])
        flags = f"--directory={redis.url}", f"--admin-key={ADMIN_KEY}", "--stall-timeout=300"
        routers = []
        for within in ((), (), checkout):
            routers.append(await stack.enter_async_context(router_process([], [], extra=flags, within=within)))
            await wait_until_listed(routers[-1].base_url, len(FLAGS))
        url = await stack.enter_async_context(balancing([each.base_url for each in routers]))
        yield SimpleNamespace(url=url, routers=routers, instances=instances)


async def test_verify_command_skips_the_exact_kv_comparison_if_an_instance_runs_an_earlier_release(fleet):
    status, rows, report = await asyncio.to_thread(verify, fleet.url, "--skip=speed,load")
    assert status == 0
    num_moves = 1 if IS_OFFICIAL else 0  # They need vLLM's V2 model runner, and a current destination.
    assert [len(rows.get(check, ())) for check in CONTINUATIONS] == [2, num_moves, 2]
    for row in (*rows["hand-off"], *rows["memory"], *rows["peer"], *rows.get("move", ())):
        if RELEASED in row["route"]:
            assert row["coverage"]["not_compared"], row
        else:
            assert row["coverage"]["num_exact_tokens"], row
    assert any(each["route"] == RELEASED and each["outcome"] == "off" for each in json.loads(report)["notes"])
    for router in fleet.routers:
        assert "kvferry_stream_failovers_total{" not in (await router.get("/metrics")).text


async def test_verify_reports_that_a_router_of_an_earlier_release_cannot_compare_transferred_kv(fleet):
    status, rows, _ = await asyncio.to_thread(verify, fleet.routers[-1].base_url, select("peer", "move"))
    assert (status, [*rows]) == (0, ["peer"])
    assert all("not compared: copies" in row["detail"] for row in rows["peer"])


async def test_verify_command_detects_a_bit_flipped_in_the_kv_during_a_failover(fleet):
    async with planting(fleet.instances["decode-0"], "bit", position=1):
        assert await asyncio.to_thread(find_faults, fleet.url, "failover") == {("decode-0", 0, LAYER, 1, "hand-off")}
