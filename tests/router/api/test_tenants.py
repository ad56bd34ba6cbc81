"""Tenant isolation by ``x-kvferry-namespace`` and ``cache_salt`` on both backends."""

import asyncio
import itertools
from unittest import mock

import pytest

from kvferry.keys import get_tenant
from tests.fakes.cluster import eventually
from tests.fakes.vllm import REQUEST, concurrent_cluster, vllm_cluster
from tests.router.backends.reference.rig import create_pair, routing

HEADER = "x-kvferry-namespace"
# Includes pairs that would collide if the two values were concatenated, with or without a separator.
TENANTS = [(None, None), ("a", None), (None, "b"), *itertools.product(("a", "b", "ab", "a~b"), ("a", "bc", "c", "b~c"))]


async def send(http, namespace, salt, model, **fields):
    body = {"model": model, "prompt": [5, 6, 7, 8, 9], "cache_salt": salt, **fields}
    return await http.post("/v1/completions", json=body, headers={HEADER: namespace} if namespace else {})


@pytest.fixture(params=["reference", "vllm"])
async def namespace_at_engines(request, tmp_path):
    """Sends a request and returns the namespace that both its prefill and its decode instance received."""
    prefill, decode = nodes = create_pair()

    async def on_reference(namespace, salt, **fields):
        with (
            mock.patch.object(prefill.instance, "prefill", wraps=prefill.instance.prefill) as prefilled,
            mock.patch.object(decode.instance, "generate", wraps=decode.instance.generate) as generated,
        ):
            (await send(router.http, namespace, salt, "tiny", max_tokens=2, **fields)).raise_for_status()
        [seen] = {each.call_args.args[0].namespace for each in (prefilled, generated)}
        return seen

    async def on_vllm(namespace, salt, **fields):
        (await send(router.http, namespace, salt, "m", **fields)).raise_for_status()
        first, second = (each.asked.pop().body.get("cache_salt") for each in router.prefill + router.decode if each.asked)
        assert first == second
        return first or ""

    async with routing(tmp_path, *nodes) if request.param == "reference" else vllm_cluster() as router:
        yield on_reference if request.param == "reference" else on_vllm


async def test_every_combination_of_tenant_and_cache_salt_has_its_own_stable_namespace(namespace_at_engines):
    seen = [await namespace_at_engines(*tenant) for tenant in TENANTS]
    assert len(set(seen)) == len(TENANTS)
    assert seen[:3] == ["", "a", "b"], "a single value is used unchanged, so stored keys and quotas still apply"
    assert await namespace_at_engines(*TENANTS[-1]) == seen[-1]
    assert await namespace_at_engines(None, "a", kv_namespace="a") == seen[3]


async def test_crafted_tenant_name_or_cache_salt_cannot_reach_another_tenants_salted_cache(namespace_at_engines):
    combined = await namespace_at_engines("acme", "alice")
    assert combined == "acme~fdcd55b516a3e4e7be9fa0d9610a4d0f975b4fde", "block keys on disk depend on this value"
    assert await namespace_at_engines(None, combined) != combined
    assert await namespace_at_engines(combined, None) != combined


async def test_each_cache_salt_gets_its_own_namespace_that_still_identifies_the_tenant(namespace_at_engines):
    names = ["acme", "team/a", "team%2Fa", "a@b.c", "two words", "a\nb", "租户", "x" * 87, "a~" + "0" * 40]
    tenants = list(itertools.product(names, (None, "alice", "bob")))
    seen = [await namespace_at_engines(None, salt, kv_namespace=name) for name, salt in tenants]
    assert len(set(seen)) == len(tenants)
    assert [get_tenant(each) for each in seen] == [name for name, _ in tenants]


async def test_non_ascii_tenant_header_is_decoded_from_utf8_or_latin1(namespace_at_engines):
    for name, encoding in (("münchen", "utf-8"), ("münchen", "latin-1"), ("租户", "utf-8"), ("🙂" * 80, "utf-8")):
        assert await namespace_at_engines(name.encode(encoding), None) == name
        assert get_tenant(await namespace_at_engines(name.encode(encoding), "alice")) == name


async def test_namespaces_that_vllm_would_refuse_as_salts_are_hashed():
    names = ["team/a", "team@a", "team\\a", "x" * 88, "x" * 200, "x" * 201]
    async with vllm_cluster() as router:
        for name, salt in itertools.product(names, (None, "s" * 128)):
            assert (await send(router.http, name, salt, "m")).status_code == (400 if salt and len(name) > 87 else 200)
        salts = {asked.body["cache_salt"] for server in router.decode for asked in server.asked}
    assert len(salts) == 9
    assert all(len(salt) <= 128 and not set(salt) & set("@/\\\0") for salt in salts)


@pytest.mark.parametrize("path", ["concurrent", "aggregated", "prefill fails", "decode fails"])
async def test_the_namespace_reaches_vllm_on_every_path(path):
    async with concurrent_cluster() as router:
        servers = router.prefill + router.decode
        for server in servers:
            server.asked.clear()
        for server in {"prefill fails": router.prefill, "decode fails": router.decode}.get(path, ()):
            server.status = 503
        hold = router.prefill[0].hold = router.prefill[1].hold = asyncio.Event()
        sent = asyncio.create_task(send(router.http, "acme", None, "m", n=2 if path == "aggregated" else 1))
        await eventually(lambda: any(server.asked for server in router.decode), "a decode instance has the request")
        hold.set()
        await sent
        salts = [asked.body["cache_salt"] for server in servers for asked in server.asked]
        assert set(salts) == {"acme"}
        assert len(salts) >= {"concurrent": 2, "aggregated": 1}.get(path, 3)
        servers[0].kept.clear()


async def test_invalid_tenants_are_refused(tmp_path):
    async with routing(tmp_path, *create_pair()) as reference, vllm_cluster() as vllm:
        for http, model in ((reference.http, "tiny"), (vllm.http, "m")):
            for salt in ("", 5, ["a"]):
                response = await send(http, "acme", salt, model)
                assert (response.status_code, response.json()["error"]["param"]) == (400, "cache_salt")
            body = {"model": model, "prompt": REQUEST["prompt"]}
            response = await http.post("/v1/completions", json=body, headers=[(HEADER, "a"), (HEADER, "b")])
            assert (response.status_code, response.json()["error"]["param"]) == (400, HEADER)
