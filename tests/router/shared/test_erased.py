"""An erase removes a tenant's request records from every router and from Redis, for good."""

# ruff: noqa: F811
import asyncio

import pytest
import redis.asyncio

from kvferry.errors import PeerUnavailableError
from kvferry.kvstore.disk.records import tenant_of
from kvferry.kvstore.order.floors import Scope
from kvferry.kvstore.order.messages import Erase
from kvferry.proto.codec import api
from kvferry.router.api.tenants import NAMESPACE_HEADER
from tests.router.audit.audited_fleet import REQUEST
from tests.router.shared.replica_rig import call, needs_redis
from tests.workers.conftest import start_sidecar  # noqa: F401

pytestmark = needs_redis


@pytest.fixture
async def sidecar(replicas, start_sidecar):
    started = await asyncio.to_thread(start_sidecar, node="store", directory=replicas.server.url)

    async def lists_it(router):
        return "store" in router.router.admin.fleet.list_targets()

    await replicas.agree(lists_it, True)
    return started


async def send(router, tenant):
    """Send a request that succeeds and one that fails."""
    for name, fields in {"good": {}, "bad": {"model": "unknown"}}.items():
        headers = {NAMESPACE_HEADER: tenant, "x-request-id": f"{tenant}-{name}"}
        await router.http.post("/v1/completions", json=REQUEST | fields, headers=headers)


async def list_tenants(router):
    return sorted(each["tenant"] for each in (await call(router, "ListRequests"))["requests"])


async def dump(replicas):
    async with redis.asyncio.from_url(replicas.server.url) as client:
        await client.config_set("rdbcompression", "no")
        return b"".join([key + (await client.dump(key) or b"") for key in await client.keys()])


async def erase(router, **request):
    """Return what the routers have left. The fleet's engines have no real sidecars, so those always fail."""
    results = (await call(router, "EraseCache", **request))["operation"]["results"]
    return [each["error"] for each in results if each["instance"] == "routers"]


async def refuse(*_):
    raise PeerUnavailableError("Redis is unreachable")


@pytest.fixture(autouse=True)
def _short_patience(monkeypatch):
    monkeypatch.setattr("kvferry.router.admin.control.erasing._PATIENCE_SECONDS", 0.0)


async def test_erased_tenant_leaves_redis_and_does_not_return_with_a_new_router(replicas, sidecar):
    for router in replicas.routers[:2]:
        await send(router, "initech")
    await send(replicas.routers[1], "globex")
    await replicas.agree(list_tenants, ["globex"] * 2 + ["initech"] * 4)
    assert b"initech" in await dump(replicas)

    assert await erase(replicas.routers[0], tenant="initech") == []
    stored = await dump(replicas)
    assert b"initech" not in stored
    assert b"routers:prompts" not in stored
    assert [await list_tenants(each) for each in replicas.routers] == [["globex"] * 2] * 3
    await replicas.start()
    await replicas.agree(list_tenants, ["globex"] * 2)
    assert "globex-bad" in str(await call(replicas.routers[-1], "GetTimeSeries"))

    await send(replicas.routers[1], "initech")
    await replicas.agree(list_tenants, ["globex"] * 2 + ["initech"] * 2)
    assert await erase(replicas.routers[2], everything=True) == []
    assert b"globex" not in await dump(replicas)


async def test_routers_catch_up_on_erases_that_they_have_missed(replicas, sidecar, monkeypatch):
    monkeypatch.setattr("kvferry.router.admin.record_eraser._CONFIRM_SECONDS", 0.0)
    monkeypatch.setattr("kvferry.router.admin.record_eraser._SIDECAR_POLL_SECONDS", 0.1)
    first, cut_off, _ = replicas.routers
    await send(first, "globex")
    with monkeypatch.context() as patch:
        patch.setattr(cut_off.router.cluster.shared._store, "exchange", refuse)
        await send(cut_off, "initech")
        await erase(first, tenant="initech")
        [problem] = await erase(cut_off, tenant="globex")
        assert "the directory cannot be updated" in problem
    await send(first, "umbrella")
    await replicas.agree(list_tenants, ["umbrella"] * 2)

    await asyncio.to_thread(sidecar.call, api.ERASE, Erase(Scope(tenant_of("umbrella"))))
    await replicas.agree(list_tenants, [])

    async def find_names(_):
        stored = await dump(replicas)
        return [name for name in (b"initech", b"globex", b"umbrella") if name in stored]

    await replicas.agree(find_names, [])
