"""Three unequal routers on one real Redis act as one, although they and Redis restart."""

import asyncio
import contextlib
import json
import re

import pytest
import redis.asyncio

from kvferry.cli import main
from kvferry.keys import namespace_label
from kvferry.kvstore.redis_directory import RedisDirectory
from tests.fakes import https
from tests.fakes.cluster import eventually
from tests.fakes.verify import ADMIN_KEY
from tests.fakes.vllm import INVALID
from tests.router.audit.audited_fleet import REQUEST
from tests.router.shared.replica_rig import call, needs_redis
from tests.support.redis_server import RedisServer

pytestmark = needs_redis


async def test_wrong_kv_suspends_the_prefill_decode_pair_on_all_routers_until_an_admin_reenables_it_on_one(replicas):
    async def read(router):
        cluster = await call(router, "GetCluster")
        num_suspended = sum("an audit found wrong KV" in each["cause"] for each in cluster["links"])
        return num_suspended, sum(each["message"].startswith("An audit found") for each in cluster["warnings"])

    async def find_prefill(router):
        return (await router.http.post("/v1/completions", json=REQUEST)).json()["kvferry"]["prefill"]

    replicas.fleet.servers["d"].wrong = "hand-off"
    assert await find_prefill(replicas.routers[0]) == "p"
    await replicas.agree(read, (1, 1))
    await replicas.replace_all()
    await replicas.agree(read, (1, 1))
    assert [await find_prefill(each) for each in replicas.routers] == ["d", "d"]

    router = replicas.routers[1]
    assert (await router.http.post("/admin/api/LiftSuspensions", json={})).status_code == 401
    assert (await call(router, "LiftSuspensions", instance="x"))["code"] == "NOT_FOUND"
    assert await call(router, "LiftSuspensions", instance="d") == {"numPairs": 1}
    await replicas.agree(find_prefill, "p")


@pytest.mark.slow
async def test_findings_of_different_routers_add_up_to_a_withdrawal(replicas):
    async def read(router):
        warnings = (await call(router, "GetCluster"))["warnings"]
        return ["is not withdrawn" in each["message"] for each in warnings if each["message"].startswith("An audit found")]

    replicas.fleet.servers["p"].wrong = "computation"
    replicas.fleet.servers["d"].wrong = "hand-off"
    await replicas.start(audit_rate=1.0)
    await replicas.routers[-1].ready()
    expected = []
    for number, router in enumerate([replicas.routers[0], replicas.routers[-1], replicas.routers[0]]):
        await router.http.post("/v1/completions", json=REQUEST | {"prompt": list(range(number, number + 40))})
        expected.append(number < 2)
        await replicas.agree(read, expected)


async def test_saved_tokens_are_counted_once_through_restarts_of_engines_and_routers(replicas):
    async def read(router):
        metric = re.search(r"\nkvferry_fleet_saved_tokens_total\S+ (\d+)", await router.metrics())
        return metric and metric[1], (await call(router, "GetSavings"))["saved"][0]["numTokens"]

    replicas.fleet.servers["p"].num_saved = 1000
    await replicas.agree(read, ("1000", "1000"))
    replicas.fleet.servers["p"].num_saved = 30  # It has restarted.
    await replicas.agree(read, ("1030", "1030"))
    await replicas.replace_all()
    await replicas.agree(read, ("1030", "1030"))


async def test_failures_of_one_model_and_tenant_add_up_across_routers(replicas):
    async def read(router):
        selection = {"model": "m", "tenantLabel": namespace_label("acme")}
        errors = (await call(router, "GetTimeSeries", **selection))["errors"]
        requests = (await call(router, "ListRequests", **selection))["requests"]
        num_warnings = sum(each["affectsClients"] for each in (await call(router, "GetCluster"))["warnings"])
        return [(each["numRequests"], each["failure"]["message"][:4]) for each in errors], len(requests), num_warnings

    for router in replicas.routers:
        await router.http.post("/v1/completions", json={"model": "m", "prompt": INVALID, "kv_namespace": "acme"})
    await replicas.agree(read, ([(3, "says")], 3, 1))


async def test_any_router_explains_a_request_by_its_request_id_or_response_id(replicas, capsys):
    names = {}
    apis = {"responses": "resp_a", "messages": "msg_b", "chat/completions": "chatcmpl-c", "completions": "cmpl-d"}
    for number, (path, response_id) in enumerate(apis.items()):
        router = replicas.routers[number % 3]
        response = await router.http.post(
            f"/v1/{path}", json=REQUEST | {"user": response_id}, headers={"x-request-id": f"r{number}"}
        )
        names |= dict.fromkeys((response.json()["id"], f"r{number}"), f"r{number}")

    async def explain(router):
        return {name: (await call(router, "ExplainRequest", requestId=name)).get("request", {}).get("id") for name in names}

    async def read_history(router):
        series = await call(router, "GetTimeSeries")
        starts = [each["time"] - (each["time"] % 5 or 5) for each in series["samples"]]
        steps = zip(series["samples"], starts, strict=True)
        num_requests = sum(each["requestsPerSecond"] * max(1, each["time"] - start) for each, start in steps)
        return round(num_requests), [each["id"] for each in (await call(router, "ListRequests"))["requests"]]

    assert [await explain(each) for each in replicas.routers] == [names] * 3
    await replicas.agree(read_history, (4, ["r3", "r2", "r1", "r0"]))
    await replicas.replace_all()
    await replicas.agree(read_history, (4, ["r3", "r2", "r1", "r0"]))
    trust = [f"--http-ca-file={https.get_ca_file()}"] if https.IS_ON else []
    for key in ([], [f"--admin-key={ADMIN_KEY}"]):
        command = ["blocks", "explain", next(iter(names)), f"--router={replicas.routers[0].url}", *trust, *key]
        assert await asyncio.to_thread(main, command) == 0
        assert "p was the only prefill candidate" in capsys.readouterr().out


async def test_admin_operations_events_and_departed_instances_stay_listed_after_all_routers_restart(replicas):
    started = (await call(replicas.routers[0], "DrainInstance", instance="x", background=True))["operation"]
    assert "operation" in await call(replicas.routers[1], "GetOperation", id=started["id"])

    async def read_states(router):
        return {each["name"]: each["state"] for each in (await call(router, "ListInstances"))["instances"]}

    # A router that saw the instance become ready only after another had seen it leave would log a second departure.
    await replicas.agree(read_states, {"d": "ready", "p": "ready"})
    await replicas.routers[0].directory.withdraw(replicas.fleet.nodes.pop("p").address)

    async def read(router):
        operations = [each["state"] for each in (await call(router, "ListOperations"))["operations"]]
        states = await read_states(router)
        events = json.dumps(await call(router, "ListEvents"))
        return operations, states, [events.count(each) for each in ("drain failed", "p is gone")]

    expected = ["failed"], {"d": "ready", "p": "gone"}, [1, 1]
    await replicas.agree(read, expected)
    await replicas.replace_all()
    await replicas.agree(read, expected)


async def test_all_routers_show_the_history_of_duties_that_the_oldest_records(replicas):
    async def read(router):
        changes = (await call(router, "GetSplits"))["changes"]
        return sorted({name for each in changes for name in each["instances"]})

    await replicas.fleet.add("b1", "b2")
    await replicas.agree(read, ["b1", "b2"])  # The router with the placement "load" assigns no duties itself.


async def test_requests_on_one_router_raise_the_pool_pressure_metric_on_all_routers(replicas):
    async def read(router):
        pressure = re.search(r'pool_pressure{model="m",role="prefill"} (\S+)', await router.metrics())
        return float(pressure[1]) >= 1, (await call(router, "GetCluster"))["numRequestsRunning"]

    hold = asyncio.Event()
    replicas.fleet.servers["p"].hold = hold
    bodies = [REQUEST | {"prompt": f"{number:x}" * 240_000} for number in range(12)]
    responses = asyncio.gather(*(replicas.routers[2].http.post("/v1/completions", json=each) for each in bodies))
    try:
        await replicas.agree(read, (True, 12))
    finally:
        hold.set()
        await responses
    await replicas.agree(read, (False, 0))


async def test_new_router_avoids_a_drained_instance_even_if_its_command_line_lists_it(replicas):
    fleet = replicas.fleet
    flags = {"prefill": (fleet.servers["p"].url,), "decode": (fleet.servers["d"].url,)}
    await (await replicas.start(**flags)).ready()

    async def read(router):
        return [each["node"] for each in (await router.http.get("/ready")).json()["instances"]]

    await fleet.announce("p", draining=True)
    await replicas.agree(read, ["d"])
    await fleet.cluster.directory.withdraw(fleet.nodes["p"].address)
    await call(replicas.routers[-1], "LiftSuspensions")  # It returns once this router has shared its state.
    await replicas.start(**flags)
    await replicas.agree(read, ["d"])


async def test_redis_stream_replaces_its_oldest_entries_while_redis_is_full(tmp_path):
    from kvferry.router.shared.redis_stream import RedisStream  # Earlier releases can run the other tests.

    async with contextlib.AsyncExitStack() as stack:
        server = RedisServer(tmp_path)
        stack.callback(server.kill)
        await eventually(server.socket.exists, "Redis listens")
        async with redis.asyncio.from_url(server.url) as client:
            await client.config_set("maxmemory", 1)
        directory = RedisDirectory(f"{server.url}?socket_timeout=60")
        stack.push_async_callback(directory.close)
        stream = RedisStream(directory.link)
        for number in range(70):
            await stream.append(b"%d" % number)
        assert [int(data) for _, data in await stream.read(b"0", 100, waits=False)] == list(range(6, 70))
