"""Checks the admin API over a TP2 prefill instance that has a store, and a decode instance. Blocks have 32 tokens."""

import asyncio
import json
import subprocess
import sys

from tests.support.daemons import eventually

TEXT = "The admin API finds this prompt by its text, although the weights have a name. " * 3


async def check_admin_api(router, prefill, decode, key):
    async def admin(method, **body):
        response = await router.http.post(f"/admin/api/{method}", json=body, headers={"authorization": f"Bearer {key}"})
        assert response.status_code == 200, response.text
        return response.json()

    async def locate(**query):
        matches = (await admin("LocatePrefix", prefix=query))["matches"]
        return {(each["instance"], tier["tier"]): tier["numBlocks"] for each in matches for tier in each["tiers"]}

    async def blocks(*arguments):
        command = (sys.executable, "-m", "kvferry.cli", "blocks", *arguments, "--json", f"--router={router.http.base_url}")
        return json.loads(await asyncio.to_thread(subprocess.check_output, command))

    async def hands_off():
        return (await router.complete(TEXT[::-1], cache_salt=str(asyncio.get_running_loop().time())))["kvferry"]["path"]

    for server in (prefill, decode):
        await server.rpc("kvferry_set_weight_version", version="step-1")
        await server.reset_prefix_cache()
    await eventually(hands_off, "both instances use the named weights", 60)
    response = await router.complete(TEXT, kv_namespace="acme")
    num_tokens = response["usage"]["prompt_tokens"]
    assert num_tokens % 32
    expected = dict.fromkeys(
        [("prefill-0", "engine"), ("prefill-0", "host"), ("decode-0", "engine")], num_blocks := num_tokens // 32
    )

    async def has_settled():
        return await locate(text=TEXT, tenant="acme") == expected and not (await admin("ListHolds"))["holds"]

    await eventually(has_settled, "the prompt is in both engines and the store", 60)
    [prefix] = (await admin("ListPrefixes", tenant="acme"))["prefixes"]
    assert await locate(key=prefix["key"]) == await locate(request_id=response["id"]) == expected
    assert await locate(text=TEXT) == {}
    maps = (await admin("GetBlockMap", max_cells=8192))["maps"]
    assert {
        (each["instance"], each["tier"]) for each in maps if "acme" in each["tenants"] and each["numBlocks"] > 100
    } == expected.keys()

    explained = await admin("ExplainRequest", request_id=response["id"])
    assert {each["name"] for each in explained["request"]["stages"]} == {
        "parse",
        "queue",
        "lookup",
        "prefill",
        "transfer",
        "decode",
    }
    assert [part["outcome"] for each in explained["lookups"] for part in each["parts"]] == ["never_stored"]
    [usage] = [each for each in (await admin("ListTenants"))["tenants"] if each["tenant"] == "acme"]
    assert (int(usage["numBlocks"]), int(usage["sentBytes"])) == (num_blocks, response["kvferry"]["kv_bytes"])
    assert (await router.http.get("/admin/state.json")).json()["handoffs"][0]["tokens"] == num_tokens
    cluster = await admin("GetCluster")
    assert ([(each["prefill"], each["decode"]) for each in cluster["links"]], cluster["warnings"]) == (
        [("prefill-0", "decode-0")],
        [],
    )

    assert await blocks("pin", TEXT, "--namespace=acme") == [{"node": "prefill-0", "error": None, "blocks": num_blocks}]
    assert len((await admin("ListPrefixes", instance="prefill-0.store1", pinned_only=True))["prefixes"]) == 1
    await admin("EvictPrefix", prefix={"key": prefix["key"][:12]})
    assert not (await admin("ListPrefixes", instance="prefill-0.store1", tenant="acme"))["prefixes"]
