"""vLLM instances that sidecars announce, and exact prefix routing from KV stores and KV events."""

import asyncio
import contextlib
import os
import re
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest
from aiohttp import web

from kvferry.clock import SystemClock
from kvferry.errors import KvferryError, PeerUnavailableError
from kvferry.keys import block_keys
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.kvstore.directory.placements import InventoryReport
from kvferry.proto import admin_pb2 as pb
from kvferry.router.api.keys import KeyRole, Principal
from kvferry.router.fleet.listings import Listings
from kvferry.types import Role
from tests.fakes import https
from tests.fakes.cluster import eventually, serving
from tests.fakes.discovery import PROMPT, Fleet, route
from tests.fakes.sidecar import FINGERPRINT
from tests.fakes.vllm import ANSWER, FakeVllm, vllm_cluster
from tests.workers.reference.rig import Node, running


@pytest.fixture(autouse=True)
def _generous_lookups(monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.proxy.prefixes.finder._TOKENIZE_SECONDS", 30)
    monkeypatch.setattr("kvferry.router.scheduling.index._LOOKUP_SECONDS", 30)


async def test_announced_instances_join_and_drain(fleet):
    assert (await fleet.ask("responses")).status_code == 503
    await fleet.add("p", "d1")
    hold = fleet.servers["d1"].hold = asyncio.Event()
    running = asyncio.create_task(fleet.ask())
    await eventually(lambda: fleet.servers["d1"].asked, "the request is decoding")
    await fleet.add("d2")
    await fleet.announce("d1", draining=True)
    nodes = (await fleet.http.get("/admin/state.json")).json()["nodes"]
    assert [(each["node"], each["state"], each["requests"]) for each in nodes] == [
        ("p", "ready", 0),
        ("d1", "draining", 1),
        ("d2", "ready", 0),
    ]
    hold.set()
    assert (await running).json()["text"] == ANSWER
    assert await route(fleet, side="decode") == {"d2"}
    await fleet.announce("d1")
    await fleet.until(lambda body: body["whole"])
    assert await route(fleet, side="decode") == {"d1", "d2"}
    assert fleet.servers["p"].computed == 9


async def test_router_started_during_a_discovery_outage_returns_503_instead_of_404_for_an_unknown_model(monkeypatch):
    async def fail():
        raise PeerUnavailableError("Redis is down")

    monkeypatch.setattr("kvferry.router.fleet.listings._REFILL_SECONDS", 0.0)
    directory = EmbeddedDirectory(SystemClock())
    directory.nodes = fail
    async with vllm_cluster(listed_in=directory) as router:
        await router.until(lambda body: all(each["state"] == "ready" for each in body["instances"]))
        assert (await router.ask()).status_code == 200
        assert (await router.ask(model="announced")).status_code == 503
        assert (await router.http.get("/v1/models/announced")).status_code == 503
        del directory.nodes
        await router.until(lambda body: not body["directory_error"])
        assert (await router.ask(model="announced")).status_code == 404


def test_instance_list_is_treated_as_incomplete_for_a_grace_period_after_a_directory_outage():
    listings = Listings()
    listings.note_outage()
    listings.complete((), b"", 100.0)
    assert listings.is_partial(105.0)
    assert not listings.is_partial(111.0)


async def test_readiness_dashboard_and_log_name_the_models_that_cannot_be_disaggregated(fleet, caplog, monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._MIN_LOGGED_GAP_SECONDS", 0)
    monkeypatch.setattr("kvferry.router.cluster.MAX_LOADING_SECONDS", 0)

    async def expect_gaps(*gaps):
        body = await fleet.until(lambda body: body["why"] == "; ".join(gaps))
        assert (body["whole"], [each["why"] for each in body["models"].values()]) == (False, list(gaps))
        overview = (await fleet.http.post("/admin/api/GetCluster", json={})).json()
        assert not overview["whole"]
        assert {f"M{gap[1:]}." for gap in gaps} <= {each["message"] for each in overview["warnings"]}
        outages = {each["message"] for each in overview["warnings"] if each["affectsClients"]}
        for gap in gaps:
            assert (f"M{gap[1:]}." in outages) == ("no decode instance" in gap)
        await eventually(lambda: set(gaps) <= set(caplog.messages), "the gaps are logged")

    await fleet.add("p", "d")
    assert (await fleet.until(lambda body: body["whole"]))["models"] == {"m": {"prefill": 1, "decode": 1, "why": None}}
    no_prefill = "model m has no prefill instance, so its decode instances run the prefills"
    fleet.servers["p"].models = ("a",)
    await expect_gaps("model a has no decode instance, so its requests cannot be served", no_prefill)
    await fleet.cluster.directory.withdraw(fleet.nodes["p"].address)
    await expect_gaps(no_prefill)


@pytest.mark.parametrize("path", ["/v1/completions", "/v1/chat/completions", "/tokenize", "/v1/messages"])
async def test_request_gets_503_with_retry_after_until_an_engine_is_discovered(fleet, path):
    prompt = {"prompt": "x"} if path == "/v1/completions" else {"messages": [{"role": "user", "content": "x"}]}
    response = await fleet.http.post(path, json={"model": "m", "max_tokens": 9, "min_tokens": 2, **prompt})
    assert (response.status_code, "retry-after" in response.headers) == (503, True)
    assert (await fleet.http.post(path, content="{")).status_code == 400


async def test_upgrade_script_restarts_an_instance_only_when_the_last_one_is_back(fleet):
    """The script's commands report to this test and wait for it. A restarted instance is back after two polls."""
    names = ["p1", "p2", "d"]
    drained = []
    starting = {}
    await fleet.add(*names)
    await fleet.until(lambda body: body["whole"])
    [script] = re.findall(r"```sh\n(.*?)```", (Path(__file__).parents[3] / "docs/deploy/upgrading.md").read_text(), re.DOTALL)
    commands = (
        'kvferry() { echo drain "$4"; read _; }; restart() { echo restart "$1"; read _; }; sleep() { echo wait; read _; }\n'
    )
    environment = {"ROUTER": str(fleet.http.base_url).rstrip("/"), "PATH": f"{Path(sys.executable).parent}:{os.defpath}"}
    environment |= {"CURL_CA_BUNDLE": str(https.get_ca_file())} if https.IS_ON else {}
    pipes = {"stdin": asyncio.subprocess.PIPE, "stdout": asyncio.subprocess.PIPE}
    shell = await asyncio.create_subprocess_exec("sh", "-c", commands + script, "sh", *names, env=environment, **pipes)
    async for line in shell.stdout:
        match line.decode().split():
            case ["drain", name]:
                assert not starting
                drained.append(name)
                await fleet.cluster.directory.withdraw(fleet.nodes[name].address)
            case ["restart", name]:
                starting[name] = iter((False, True))
            case _:
                for name in [name for name, polls in starting.items() if next(polls)]:
                    del starting[name]
                    await fleet.add(f"{name}-new")
        shell.stdin.write(b"\n")
    assert (await shell.wait(), drained, starting) == (0, names, {})


async def test_handoffs_pause_only_while_announced_weights_differ(fleet):
    await fleet.add("p", "d")
    for name, prefill in (("d", "d"), ("p", "p")):
        await fleet.announce(name, engine=None)
        assert (await fleet.ask()).json()["text"] == ANSWER
        engine = fleet.nodes[name].engine
        await fleet.announce(
            name, engine=replace(engine, worker=replace(engine.worker, fingerprint=replace(FINGERPRINT, revision="r2")))
        )
        assert await route(fleet) == {prefill}
        assert ("revision: r1" in str((await fleet.http.get("/ready")).json()["why"])) == (prefill == "d")


async def test_router_wakes_an_idle_prefill_instance_to_recheck_its_weights_when_decode_reports_other_weights(fleet, monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.vllm.monitor._FINGERPRINT_REFRESH_SECONDS", 0)
    await fleet.add("p", "d")
    assert fleet.servers["p"].steps == 0
    engine = fleet.nodes["d"].engine
    worker = replace(engine.worker, fingerprint=replace(FINGERPRINT, revision="r2"))
    await fleet.announce("d", engine=replace(engine, worker=worker))
    await eventually(lambda: fleet.servers["p"].steps, "the prefill instance has run a step")


async def test_requests_wait_out_a_directory_restart(fleet):
    await fleet.add("p", "d")
    for info in fleet.nodes.values():
        await fleet.cluster.directory.withdraw(info.address)
    await fleet.until(lambda body: not body["instances"])
    waiting = asyncio.create_task(route(fleet, 1))
    await fleet.announce("p")
    await fleet.announce("d")
    assert await waiting == {"p"}


async def test_departed_instances_are_forgotten_without_further_announcements(fleet):
    await fleet.add("d")
    await fleet.cluster.directory.withdraw(fleet.nodes["d"].address)
    await fleet.until(lambda body: not body["instances"])
    fleet.cluster.router.cluster.clock.now = lambda: time.monotonic() + 200
    await eventually(lambda: not fleet.cluster.router.backend.vllm.monitors, "the monitor is released")


async def test_one_router_serves_models_on_both_vllm_and_the_reference_engine(tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        directory = await stack.enter_async_context(running(tmp_path, Node("b", Role.BOTH)))
        fleet = Fleet(await stack.enter_async_context(serving([], listed_in=directory)), stack)
        assert (await fleet.ask("responses")).status_code == 404
        await fleet.add("p", "d")
        assert {card["id"] for card in (await fleet.http.get("/v1/models")).json()["data"]} == {"tiny", "m"}
        assert await route(fleet) == {"p"}
        assert await route(fleet, model="tiny", min_tokens=0) == {"b"}
        assert (await fleet.ask(model="other")).status_code == 404


async def test_a_prompt_goes_to_the_instance_whose_store_has_it(fleet):
    store = await fleet.start_node("s")
    await fleet.announce("s", sidecar="p2")
    await fleet.add("p1", "p2", "d")
    for salt, prompt in (("a", PROMPT), ("b", PROMPT), ("c", list(PROMPT.encode()))):
        keys = block_keys(salt, FINGERPRINT, store.worker.layout.block_tokens, PROMPT.encode())
        await fleet.cluster.directory.report(InventoryReport(store.address, tuple(keys)))
        assert await route(fleet, prompt=prompt, cache_salt=salt) == {"p2"}
    assert await route(fleet, prompt=PROMPT, cache_salt="other") == {"p1"}
    for fields in ({"prompt": [-1] * 8}, {"prompt": [1, "a"]}, {"prompt": []}, {"messages": 5}, {"messages": [{"content": [1]}]}):
        assert (await fleet.ask(**fields)).status_code == 200, "validation is left to vLLM"


async def test_router_locates_cached_prefixes_by_kv_events_rather_than_by_where_it_sent_earlier_requests():
    import msgspec
    import zmq.asyncio

    with zmq.asyncio.Context() as context, context.socket(zmq.XPUB) as publisher:
        publisher.linger = 0
        port = publisher.bind_to_random_port("tcp://127.0.0.1")
        async with vllm_cluster([{}, {"events_endpoint": f"tcp://*:{port}"}]) as router:
            await publisher.recv()  # The subscription.
            first, second = (server.url for server in router.prefill)
            mirror = router.cluster.router.backend.vllm.monitors[second].mirror

            async def publish(sequence, *events, num_cached):
                await publisher.send_multipart([b"", sequence.to_bytes(8), msgspec.msgpack.encode([0.0, events, 0])])
                await eventually(lambda: len(mirror._cached) == num_cached, "the events are applied")

            def stored(parent, hashes):
                tokens = {"token_ids": list(PROMPT[:64].encode()) * len(hashes), "block_size": 64, "medium": "GPU"}
                salt = {"extra_keys": [["acme"]]} if parent is None else {}
                return {"type": "BlockStored", "parent_block_hash": parent, "block_hashes": hashes, **tokens, **salt}

            await publish(0, stored(None, [1]), stored(1, [2, 3, 4]), num_cached=4)
            assert await route(router, prompt=PROMPT, cache_salt="acme") == {second}
            await publish(1, {"type": "BlockRemoved", "block_hashes": [4, 3, 2], "medium": "GPU"}, num_cached=1)
            assert await route(router, prompt=PROMPT, cache_salt="acme") == {first}
            await publish(5, num_cached=0)
            assert await route(router, prompt=PROMPT, cache_salt="acme") == {first, second}, "after a gap, history counts again"
            await publisher.send_multipart([b"malformed"])
            await eventually(lambda: not mirror.block_size, "the subscription has ended")
            assert (await router.ask()).json()["text"] == ANSWER


async def test_dashboard_does_not_offer_a_model_whose_instances_are_gone(fleet):
    async def offers(*models):
        return (await fleet.http.post("/admin/api/GetCluster", json={})).json()["models"] == list(models)

    await fleet.add("d1", "d2")
    fleet.servers["d2"].models = ("n",)
    await eventually(lambda: offers("m", "n"), "both models are offered")
    await fleet.cluster.directory.withdraw(fleet.nodes["d1"].address)
    await eventually(lambda: offers("n"), "only the new model is offered")


async def test_engine_behind_a_proxy_that_requires_the_key_on_every_route_is_monitored(monkeypatch, tmp_path):
    handle = FakeVllm.handle
    refused = []
    key_file = tmp_path / "key"

    async def require_key(server, request):
        if request.headers.get("authorization") == "Bearer engine-key":
            return await handle(server, request)
        refused.append(request.path)
        return web.Response(status=401)

    monkeypatch.setattr(FakeVllm, "handle", require_key)
    key_file.write_text("engine-key")
    async with vllm_cluster([{"paused": True}], [{}], engine_api_key_file=key_file) as router:
        assert refused == []
        await router.until(lambda body: body["why"] == f"paused: {router.prefill[0].url}")


@pytest.mark.parametrize("model", ["", "m"])
async def test_prefix_search_says_to_retry_while_no_model_is_served(fleet, model):
    query = pb.LocatePrefixRequest(prefix=pb.PrefixQuery(text="x", model=model))
    with pytest.raises(KvferryError, match="Retry when an instance is ready"):
        await fleet.cluster.router.admin.call("LocatePrefix", query, Principal("test", KeyRole.ADMIN), "local")


async def test_directory_entries_of_an_engines_additional_ranks_are_not_counted_as_unready_instances(fleet):
    await fleet.add("d")
    await fleet.start_node("d/rank1")
    await fleet.announce("d/rank1", worker=None, sidecar="d")
    assert 'state="not_ready"' not in await fleet.cluster.metrics()
