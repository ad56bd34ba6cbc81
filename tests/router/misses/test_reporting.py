"""The causes of cache misses reach the admin API and the metrics, and those of other tenants only an admin."""

import asyncio
import json

import pytest

from kvferry.cli import blocks
from kvferry.control import Acquire
from kvferry.proto.codec import api
from kvferry.router.misses.causes import Cause, Miss
from tests.fakes import stores
from tests.fakes.cluster import eventually
from tests.fakes.sglang import serve_pair
from tests.fakes.stores import STORE_BLOCKS, compute_keys, store_fleet
from tests.fakes.vllm import vllm_cluster
from tests.support.daemons import LAYOUT

PROMPT = "0123456789abcdef" * 40
ADMIN_KEY = "an-admin-key-for-the-tests"
STORED = PROMPT[: 8 * LAYOUT.block_tokens]


async def list_misses(router, key=""):
    headers = {"authorization": f"Bearer {key}"} if key else {}
    requests = (await router.http.post("/admin/api/ListRequests", json={}, headers=headers)).json()["requests"]
    return [{each["cause"]: each["numTokens"] for each in request["misses"]} for request in reversed(requests)]


async def test_only_admins_see_that_another_tenant_has_sent_a_prompt():
    async with vllm_cluster([{}], [{}], admin_key=ADMIN_KEY) as router:
        for tenant in ("red", "blue"):
            (await router.ask(prompt=f"{PROMPT}!", kv_namespace=tenant)).raise_for_status()
        assert await list_misses(router, ADMIN_KEY) == [{"new_content": 641}, {"other_tenant": 640, "new_content": 1}]
        assert await list_misses(router) == [{"new_content": 641}] * 2
        assert await router.counted('missed_tokens_total{cause="new_content",model="m"}') == 2 * 641
        assert "other_tenant" not in await router.cluster.metrics()


async def test_sglangs_extra_key_separates_caches_as_a_salt_does():
    async with serve_pair(admin_key=ADMIN_KEY) as (cluster, prefill, decode):
        prefill.result = decode.result = {"text": "", "meta_info": {"prompt_tokens": 641, "cached_tokens": 0}}
        for key in ("red", "blue"):
            (await cluster.http.post("/generate", json={"text": PROMPT, "extra_key": key})).raise_for_status()
        assert await list_misses(cluster, ADMIN_KEY) == [{"new_content": 641}, {"other_tenant": 640, "new_content": 1}]
        assert await list_misses(cluster) == [{"new_content": 641}] * 2


async def test_sglangs_extra_key_field_does_not_affect_miss_attribution_on_vllm():
    async with vllm_cluster([{}], [{}]) as router:
        for key in ("red", "blue"):
            (await router.ask(prompt=f"{PROMPT}!", extra_key=key)).raise_for_status()
        assert await list_misses(router) == [{"new_content": 641}, {"below_block": 1}]


async def test_cache_misses_are_explained_from_the_prefill_response_if_the_stream_reports_no_token_usage():
    async with vllm_cluster([{}], [{}]) as router:
        for prompt in (f"{PROMPT}abc", f"{PROMPT}abcdefg"):
            (await router.ask(prompt=prompt, stream=True)).raise_for_status()
        assert await list_misses(router) == [{"new_content": 643}, {"below_block": 3, "new_content": 4}]


@pytest.mark.parametrize(("path", "field"), [("messages", "messages"), ("responses", "input")])
async def test_blocks_explain_command_finds_a_request_by_its_response_id(path, field, capsys):
    async with vllm_cluster([{}], [{}], admin_key=ADMIN_KEY) as router:
        complete = router.decode[0]._complete
        router.decode[0]._complete = lambda body: {"id": f"msg_{body['tools'][0]['name']}", **complete(body)}
        for tool in ("old", "new"):
            body = {"model": "m", "max_tokens": 2, "tools": [{"name": tool}], field: [{"role": "user", "content": PROMPT}]}
            router.prefill[0]._cache.clear()
            response = (await router.http.post(f"/v1/{path}", json=body)).raise_for_status()
        arguments = ["explain", response.json()["id"], f"--router={router.cluster.url}", f"--admin-key={ADMIN_KEY}"]
        assert await asyncio.to_thread(blocks.run, arguments) == 0
        assert "tools_changed" in capsys.readouterr().out
        assert await asyncio.to_thread(blocks.run, [*arguments, "--json"]) == 0
        (entry,) = json.loads(capsys.readouterr().out)
        assert (entry["stage"], entry["parts"]) == ("router", [])
        assert "tools_changed" in [miss["cause"] for miss in entry["misses"]]
        assert "was the only prefill candidate" in entry["placement"]["reason"]


async def get_largest_miss(fleet):
    misses = (await fleet.admin("ListRequests"))["requests"][0]["misses"]
    largest = max(misses, key=lambda each: each["numTokens"])
    return largest["cause"], largest["detail"]


async def test_miss_is_reported_as_a_slow_fetch_if_the_prefix_was_in_a_kv_store(tmp_path, monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.proxy.prefixes.finder._TOKENIZE_SECONDS", 30)
    monkeypatch.setattr("kvferry.router.scheduling.index._LOOKUP_SECONDS", 30)
    async with store_fleet(tmp_path) as fleet:
        await asyncio.gather(fleet.add("p0"), fleet.add("p1"), fleet.add("d", has_store=False))
        await fleet.store("p0", STORED)

        async def is_listed():
            return [each.blocks for each in await fleet.cluster.directory.locate(compute_keys(STORED))] == [8]

        await eventually(is_listed, "the directory lists the prompt", 30)
        (await fleet.ask(prompt=STORED)).raise_for_status()
        assert (await get_largest_miss(fleet))[0] == "slow_fetch"


async def test_sidecar_says_when_it_evicted_a_prefix(tmp_path, monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.proxy.miss_tracking._LOOKUP_SECONDS", 30)
    async with store_fleet(tmp_path) as fleet:
        await asyncio.gather(fleet.add("p"), fleet.add("d", has_store=False))
        prefill = fleet.servers["p"]
        ledger = fleet.cluster.router.backend.vllm.misses
        lookups = []
        complete = prefill._complete
        request_lookup = ledger.request_lookup
        monkeypatch.setattr(prefill, "_complete", lambda body: {"id": "cmpl-again", **complete(body)})
        monkeypatch.setattr(ledger, "request_lookup", lambda *given: lookups.append(request_lookup(*given)) or lookups[-1])
        (await fleet.ask(prompt=STORED)).raise_for_status()
        await fleet.store("p", STORED)
        await fleet.store("p", "x" * STORE_BLOCKS * LAYOUT.block_tokens)
        prefill._cache.clear()
        await fleet.workers["p"][0].call(api.ACQUIRE, Acquire("cmpl-again-0-12345678/prefill", compute_keys(STORED), 8, ""))
        hold = fleet.servers["d"].hold = asyncio.Event()
        asking = asyncio.create_task(fleet.ask(prompt=STORED))
        await eventually(lambda: lookups and lookups[0].done(), "the store has responded", 30)
        hold.set()
        (await asking).raise_for_status()
        cause, detail = await get_largest_miss(fleet)
        assert (cause, detail.startswith("evicted from the store"), len(lookups)) == ("evicted", True, 1)


@pytest.mark.usefixtures("plaintext")  # With a certificate and no key, the command would ask only the sidecars.
async def test_cache_miss_of_a_responses_api_request_is_explained_from_the_kv_stores_lookup_log(tmp_path, monkeypatch, capsys):
    async with store_fleet(tmp_path) as fleet:
        await asyncio.gather(fleet.add("p"), fleet.add("d", has_store=False))
        unexplained = [Miss(Cause.UNEXPLAINED, 32)]
        monkeypatch.setattr("kvferry.router.backends.proxy.miss_tracking.attribute", lambda *_: unexplained)
        response = (await fleet.http.post("/v1/responses", json={"model": "m", "input": STORED})).raise_for_status()
        request_id = response.headers["x-request-id"]
        name = f"{response.json()['id']}-12345678"
        await fleet.store("p", STORED)
        await fleet.store("p", "x" * STORE_BLOCKS * LAYOUT.block_tokens)
        await fleet.workers["p"][0].call(api.ACQUIRE, Acquire(f"{name}/prefill", compute_keys(STORED), 8, ""))
        await fleet.store("p", STORED[: LAYOUT.block_tokens])
        explained = await fleet.admin("ExplainRequest", request_id=request_id)
        assert [each["requestId"] for each in explained["lookups"]] == [name]
        assert [each["cause"] for each in explained["request"]["misses"]] == ["evicted"]
        assert (await fleet.admin("LocatePrefix", prefix={"request_id": request_id}))["key"]
        arguments = ["explain", request_id, "--json", f"--router={fleet.cluster.url}", f"--admin-key={stores.ADMIN_KEY}"]
        assert await asyncio.to_thread(blocks.run, arguments) == 0
        (entry,) = json.loads(capsys.readouterr().out)
        assert [miss["cause"] for miss in entry["misses"]] == ["evicted"]
        assert [entry["placement"][key] for key in ("prefill", "decode", "handoff")] == ["p", "d", True]
        command = ["explain", response.json()["id"], f"--router={fleet.cluster.url}"]
        for key in ([], [f"--admin-key={stores.ADMIN_KEY}"]):
            assert await asyncio.to_thread(blocks.run, [*command, *key]) == 0
            output = capsys.readouterr().out
            assert "Placed on p for prefill, with a hand-off to d for decode." in output
            assert "set KVFERRY_ADMIN_KEY" not in output


@pytest.mark.parametrize("extra", ["", ', "temperature": NaN', f', "tools": ["{"x" * 20_000}"], "top_p": NaN'])
async def test_chat_messages_with_unusual_json_values_reach_prefill_and_decode_unchanged(extra):
    body = f'{{"model": "m", "messages": [{{"role": "user", "content": "é \\ud800"}}, [1e400]]{extra}}}'
    async with vllm_cluster([{}], [{}]) as router:
        (await router.http.post("/v1/chat/completions", content=body)).raise_for_status()
        received = [server.asked[-1].body["messages"] for server in (*router.prefill, *router.decode)]
        assert received == [json.loads(body)["messages"]] * 2


@pytest.mark.parametrize(
    ("path", "fields", "name"),
    [
        ("messages", {"diagnostics": "on"}, "diagnostics"),
        ("messages", {"diagnostics": {"previous_message_id": 1}}, "diagnostics.previous_message_id"),
        ("responses", {"prompt_cache_options": {"comparison_response_id": []}}, "prompt_cache_options.comparison_response_id"),
    ],
)
async def test_invalid_cache_diagnostics_option_gets_a_400_that_names_the_field(path, fields, name):
    async with vllm_cluster([{}], [{}]) as router:
        response = await router.ask(path, **fields)
        assert (response.status_code, router.prefill[0].asked) == (400, [])
        assert f"{name}: must be" in response.text
