"""Which reference workers a router trusts with requests, and what it says of them."""

import asyncio
import contextlib
from dataclasses import replace

import pytest

from kvferry.common.protocol.generation import SamplingParams
from kvferry.config import Placement
from kvferry.control import Drain
from kvferry.handoff import DataEndpoint
from kvferry.keys import Namespace, block_keys
from kvferry.node import DiskUse, NodeInfo, NodeStatus, Port, RailUse, ReadCount, RefusalCount, TierUse
from kvferry.proto.codec import api, rpc
from kvferry.router.backends.reference.backend import names_directory
from kvferry.types import NodeAddress, Path, PoolCounts, Role
from kvferry.workers.reference.jobs import Job
from tests.fakes.cluster import serving
from tests.fakes.mock_engine import FINGERPRINT, write_model
from tests.router.backends.reference.rig import create_pair, routing
from tests.support.daemons import worker_info
from tests.workers.reference.rig import Node, ScriptedModel, running, serve_alone, wait_for


async def test_router_without_nodes_is_healthy_but_not_ready() -> None:
    async with serving([], wait_ready=False) as cluster:
        assert (await cluster.http.get("/health")).status_code == 200
        response = await cluster.http.get("/ready")
        assert (response.status_code, response.json()["ready"]) == (503, False)
        assert (await cluster.complete()).status_code == 503
        assert (await cluster.http.get("/v1/models")).json()["data"] == []
        assert (await cluster.http.get("/admin/state.json")).json()["nodes"] == []


async def test_dashboard_is_self_contained_and_has_a_content_security_policy() -> None:
    async with serving([], wait_ready=False) as cluster:
        for path, kind in (("/admin", "text/html"), ("/admin/admin.css", "text/css"), ("/admin/admin.js", "text/javascript")):
            response = await cluster.http.get(path)
            assert response.status_code == 200
            assert response.headers["content-type"].startswith(kind)
            assert "default-src 'none'" in response.headers["content-security-policy"]
            assert "require-trusted-types-for" in response.headers["content-security-policy"]
            assert "https://" not in response.text


async def test_router_with_only_stores_reports_that_it_only_serves_the_directory(tmp_path):
    node = Node("p", Role.PREFILL)
    async with running(tmp_path, node) as directory, serving([], wait_ready=False) as cluster:

        async def list_pools():
            return {each.address.node: each for each in await directory.nodes() if each.worker or each.engine}

        async def get_readiness():
            return (await cluster.http.get("/ready")).json()

        async def has_both_pools():
            return len(await list_pools()) == 2

        async def is_directory_only():
            return (await get_readiness())["directory_only"]

        async def has_instance():
            return (await get_readiness())["instances"]

        await wait_for(has_both_pools, "the sidecar has announced its pools")
        pools = await list_pools()
        await cluster.directory.announce(replace(pools["p"], engine=None), 600)
        await cluster.directory.announce(pools["p.store0"], 600)
        await wait_for(is_directory_only, "the store is known")
        assert "no requests go through it" in (await get_readiness())["why"]
        await cluster.directory.announce(pools["p"], 600)
        await wait_for(has_instance, "the worker is known")
        assert not await is_directory_only()
        assert (await cluster.http.get("/ready")).status_code == 503


async def test_router_exports_the_counters_of_a_sidecars_status():
    async def get_status(*_):
        return NodeStatus(
            node,
            PoolCounts(free=64, owned=0, leased=0, quarantined=0, cached=3),
            (),
            (),
            (RefusalCount(Port.DATA, "stale_grant", 3),),
            disk=DiskUse(written=8, restored=4, damaged=1, blocks=7, room=9),
            reads=(ReadCount("complete", Path.TCP, 2, 9),),
            replicas=2,
            objects=TierUse(written=16, restored=0, damaged=0),
            rails=(RailUse("mlx5_0/1", 2, 1, 4096),),
        )

    server = await rpc.new_server([[(api.GET_STATUS, get_status)]])
    endpoint = DataEndpoint("host", "/nowhere/data.sock", "127.0.0.1:1")
    node = NodeInfo(NodeAddress("d", "0" * 16), rpc.bind(server, "127.0.0.1:0"), endpoint, worker_info(Role.STORE))
    await server.start()
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(server.stop, 0)
        cluster = await stack.enter_async_context(serving([], wait_ready=False))
        await cluster.directory.announce(node, 600)

        async def is_exported():
            return 'kvferry_pool_blocks{node="d",state="free"} 64.0' in await cluster.metrics()

        await wait_for(is_exported, "the router has read the status")
        lines = (await cluster.metrics()).splitlines()
    assert all(line.startswith(("#", "kvferry_")) for line in lines)
    assert set(lines) >= {
        'kvferry_refusals_total{node="d",port="data",reason="stale_grant"} 3.0',
        'kvferry_block_reads_total{node="d",outcome="complete"} 2.0',
        'kvferry_blocks_read_total{node="d",path="tcp"} 9.0',
        'kvferry_replicas_total{node="d"} 2.0',
        'kvferry_rails{node="d",port="mlx5_0/1"} 2.0',
        'kvferry_rails_broken_total{node="d",port="mlx5_0/1"} 1.0',
        'kvferry_rail_sent_bytes_total{node="d",port="mlx5_0/1"} 4096.0',
        'kvferry_disk_blocks{node="d"} 7.0',
        'kvferry_tier_blocks_total{event="restored",node="d",tier="disk"} 4.0',
        'kvferry_tier_blocks_total{event="written",node="d",tier="objects"} 16.0',
    }


async def test_instances_pair_across_block_sizes_but_not_across_models(tmp_path):
    other = Node("other", Role.DECODE, ScriptedModel(fingerprint=replace(FINGERPRINT, revision="r2")))
    nodes = Node("p", Role.PREFILL, block_tokens=4), Node("d", Role.DECODE, block_tokens=32), other
    async with running(tmp_path, *nodes) as directory, serving([], wait_ready=False, listed_in=directory) as cluster:

        async def is_explained():
            response = await cluster.http.get("/ready")
            return response.is_success and "revision: 0 here, r2 there" in response.text

        await wait_for(is_explained, "the difference is named", 5)
        answers = await asyncio.gather(*(cluster.complete() for _ in range(6)))
        assert {each.json()["kvferry"]["decode"] for each in answers} == {"d"}


async def test_requests_are_routed_between_two_models_and_a_worker_with_both_roles_serves_alone(tmp_path):
    model = ScriptedModel("second", 64, replace(FINGERPRINT, model="other"))
    directory = write_model(tmp_path / "models--acme--second/snapshots/abc")
    nodes = *create_pair(), *(Node(name, Role.BOTH, model, model_dir=directory) for name in ("x", "y"))
    async with routing(tmp_path, *nodes) as cluster:
        models = (await cluster.http.get("/v1/models")).json()["data"]
        assert {each["id"]: each["max_model_len"] for each in models} == {"tiny": 512, "second": 64}
        assert (await cluster.complete()).json()["kvferry"]["prefill"] == "p"
        for name in ("second", "acme/second", str(directory)):
            answer = (await cluster.complete(model=name)).raise_for_status().json()
            assert (answer["model"], answer["kvferry"]["path"]) == ("second", None)
            assert answer["kvferry"]["decode"] in ("x", "y")

        model.pause_at = 1
        asking = asyncio.gather(*(cluster.complete(model="second", prompt=[number] * 9) for number in range(1, 7)))
        await wait_for(lambda: sum(each.instance.engine.scheduler.num_admitted for each in nodes) == 6, "all have arrived")
        model.pause_at = None
        assert {each.json()["kvferry"]["decode"] for each in await asking} == {"x", "y"}


@pytest.mark.parametrize(
    ("directory", "accepted"),
    [
        ("/hub/models--acme--tiny/snapshots/abc", ["acme/tiny", "{}"]),
        ("/home/models/tiny", ["{}", "{}/", "./tiny", "tiny/", "models/tiny", "../models/tiny", "~/models/tiny", "."]),
    ],
)
def test_model_can_be_requested_by_the_name_or_path_that_it_was_loaded_from(directory, accepted):
    assert all(names_directory(name.format(directory), directory) for name in accepted)
    assert not any(names_directory(name, directory) for name in ("other/tiny", "/tiny", "iny", "/"))


@pytest.mark.parametrize("namespace", ["", "tenant"])
async def test_prompt_goes_to_the_instance_that_stores_it(namespace, tmp_path):
    """The router has no history of the prompt, so only the directory can tell it."""
    holder = Node("q", Role.PREFILL)
    prompts = [tuple(range(first, first + 200)) for first in range(1, 5)]
    async with routing(tmp_path, *create_pair(), holder, placement=Placement.PREFIX) as cluster:
        for prompt in prompts:
            await serve_alone(holder.instance, Job(Namespace(namespace), prompt), SamplingParams(201))
        await wait_for(lambda: cluster.directory.locate(block_keys(namespace, FINGERPRINT, 16, prompts[-1])), "it is listed")
        for prompt in prompts:
            summary = (await cluster.complete(prompt=prompt, kv_namespace=namespace or None)).raise_for_status().json()["kvferry"]
            assert (summary["prefill"], summary["cached_tokens"]) == ("q", 192)


async def test_draining_instance_gets_no_new_requests_and_finishes_its_running_ones(tmp_path):
    async def drain(node):
        async with rpc.connect(node.sidecar.describe().control) as channel:
            reports = rpc.stream(channel, api.DRAIN, Drain(30.0), None, node.name)
            async with contextlib.aclosing(reports):
                async for report in reports:
                    if report.done:
                        return

    nodes = *create_pair(), Node("e", Role.DECODE)
    async with routing(tmp_path, *nodes) as cluster:
        for node in nodes[1:]:
            node.model.pause_at = 10
        asking = asyncio.create_task(cluster.complete())
        await wait_for(lambda: any(each.model.paused.is_set() for each in nodes), "the request decodes")
        leaving, staying = sorted(nodes[1:], key=lambda each: each.is_idle)
        staying.model.pause_at = None
        draining = asyncio.create_task(drain(leaving))

        async def is_draining():
            instances = (await cluster.http.get("/ready")).json()["instances"]
            return leaving.name not in [each["node"] for each in instances if each["state"] == "ready"]

        await wait_for(is_draining, "the router knows")
        answers = await asyncio.gather(*(cluster.complete() for _ in range(4)))
        assert {(each.json()["kvferry"]["decode"], each.json()["kvferry"]["attempts"]) for each in answers} == {(staying.name, 1)}
        assert not draining.done()
        leaving.model.pause_at = None
        assert (await asking).json()["kvferry"]["decode"] == leaving.name
        await draining


async def test_admin_state_describes_the_pools_the_requests_and_the_handoffs(tmp_path):
    prefill, decode = create_pair()
    decode.model.pause_at = 50
    async with routing(tmp_path, prefill, decode) as cluster:
        asking = asyncio.create_task(cluster.complete(prompt=[5] * 40))
        await wait_for(decode.model.paused.is_set, "the request decodes")
        await asyncio.sleep(0.6)  # The router keeps a state for half a second.
        state = (await cluster.http.get("/admin/state.json")).json()
        nodes = {each["node"]: each for each in state["nodes"]}
        assert {name: each["worker"]["role"] for name, each in nodes.items()} == {
            "p": "prefill",
            "d": "decode",
            "p.store0": "store",
            "d.store0": "store",
        }
        assert nodes["p.store0"]["pool"] == {"total": 64, "free": 64, "cached": 2, "owned": 0, "leased": 0, "quarantined": 0}
        assert [(each["node"], each["requests"]) for each in state["instances"] if each["requests"]] == [("d", 1)]
        (handoff,) = state["handoffs"]
        assert (handoff["path"], handoff["outcome"], handoff["bytes"]) == (
            "shm",
            "complete",
            3 * decode.model.spec.layout.block_bytes,
        )
        assert (handoff["source"], handoff["target"]) == (str(prefill.sidecar.address), str(decode.sidecar.address))
        decode.model.pause_at = None
        await asking
