"""A model of ``--scale-to-zero``: its series exist without instances, and its requests wait for the first one."""

import asyncio
import re
import time

import pytest
from google.protobuf.json_format import ParseDict

from kvferry.cli.fleet_status.snapshot import Health, Snapshot
from kvferry.config.router import Engine
from kvferry.proto import admin_pb2 as pb
from tests.fakes.cluster import eventually
from tests.router.fleet.pods import ask, assert_absent


async def read(router, name):
    """Return the values of a metric for the model ``m``."""
    return {float(each) for each in re.findall(rf'\nkvferry_{name}\{{model="m".*\}} (\S+)', await router.metrics())}


async def start_router(pods, **options):
    router = await pods.start_router(scale_to_zero=("m",), engine=Engine(pods.engine), **options)

    async def is_ready():
        return (await router.http.get("/ready")).status_code == 200

    await eventually(is_ready, "the router is ready")
    return router


async def wait_for_queue(router, num_requests):
    await eventually(lambda: len(router.router.cluster.gate.controller.waiting) == num_requests, "the requests wait")


async def test_requests_wait_for_the_first_instance_of_a_new_router_and_again_after_the_last_has_left(pods):
    router = await start_router(pods)
    for names in (["m"], ["m", "lora"]):
        assert await read(router, "pool_pressure") == await read(router, "pool_needed_instances") == {0}
        assert await read(router, "model_scaled_to_zero") == {1}
        assert {card["id"] for card in (await router.http.get("/v1/models")).json()["data"]} == set(names)
        assert (await router.http.get("/ready")).status_code == 200

        responses = asyncio.gather(*(ask(router, name) for name in names))
        await wait_for_queue(router, len(names))
        assert await read(router, "pool_pressure") == {1}
        assert await read(router, "pool_needed_instances") == {0.01}
        assert await read(router, "queued_requests") == {len(names)}
        assert not await read(router, "model_scaled_to_zero")

        await pods.start("m", "lora")
        assert [each.status_code for each in await responses] == [200] * len(names)
        await pods.stop(router, "m")


async def test_requests_that_need_not_name_the_only_model_also_start_it(pods):
    router = await start_router(pods)
    requests = [("/v1/completions", {"prompt": "the fox"})]
    if pods.engine == "sglang":
        requests.append(("/generate", {"text": "the fox"}))
        requests += [("/v1/completions", {"model": name, "prompt": "the fox"}) for name in ("default", "any-name")]
    for _ in range(2):
        responses = asyncio.gather(*(router.http.post(path, json=body) for path, body in requests))
        await wait_for_queue(router, len(requests))
        assert await read(router, "queued_requests") == {len(requests)}
        assert min(await read(router, "pool_needed_instances")) > 0

        await pods.start("m")
        assert [each.status_code for each in await responses] == [200] * len(requests)
        await pods.stop(router, "m")


async def test_query_about_the_engine_does_not_start_it(pods):
    router = await start_router(pods)
    response = await router.http.get("/version" if pods.engine == "vllm" else "/get_model_info")
    assert response.status_code == 503


async def test_status_names_the_model_for_whose_start_requests_wait(pods):
    async def read_warnings():
        cluster = (await router.http.post("/admin/api/GetCluster", json={})).json()
        return [each["message"] for each in cluster["warnings"] if "scaled to zero" in each["message"]]

    router = await start_router(pods)
    assert await read_warnings() == ["Model m is scaled to zero. Its next request starts it."]
    response = asyncio.ensure_future(ask(router, "m"))
    await wait_for_queue(router, 1)
    [warning] = await read_warnings()
    assert warning.startswith("Model m is scaled to zero, and requests wait for its first instance.")
    await pods.start("m")
    assert (await response).status_code == 200
    assert await read_warnings() == []


async def test_status_shows_a_fault_only_while_requests_wait(pods):
    async def read_health():
        response = await router.http.post("/admin/api/GetCluster", json={})
        return Snapshot(ParseDict(response.json(), pb.GetClusterResponse()), [], pb.GetTimeSeriesResponse()).health

    router = await start_router(pods)
    assert await read_health() is Health.HEALTHY
    response = asyncio.ensure_future(ask(router, "m"))
    await wait_for_queue(router, 1)
    assert await read_health() is Health.NOT_SERVING
    response.cancel()


async def test_wait_for_an_instance_outlasts_the_default_idle_timeout(pods, monkeypatch):
    monkeypatch.setattr("kvferry.router.api.exchange._DEFAULT_IDLE_SECONDS", 1.0)
    router = await start_router(pods)
    response = asyncio.ensure_future(ask(router, "m"))
    await wait_for_queue(router, 1)
    await asyncio.wait([response], timeout=2)
    assert not response.done()
    response.cancel()


@pytest.mark.parametrize("does_start", [True, False])
async def test_instance_is_needed_until_it_has_started_although_its_client_has_left(pods, monkeypatch, does_start):
    router = await start_router(pods)
    response = asyncio.ensure_future(ask(router, "m"))
    await wait_for_queue(router, 1)
    response.cancel()
    await wait_for_queue(router, 0)
    assert await read(router, "pool_needed_instances") == {0.01}

    if does_start:
        await pods.start("m")
        await eventually(router.router.cluster.registry.is_ready, "the instances are ready")
        assert await read(router, "pool_needed_instances") == {0}
        await pods.stop(router, "m")
    else:
        monkeypatch.setattr("kvferry.router.admission.on_demand.MAX_START_SECONDS", 0.0)
    assert await read(router, "pool_needed_instances") == {0}


async def test_wait_ends_at_the_deadline_with_a_status_that_clients_retry(pods):
    router = await start_router(pods, request_timeout=1.0)
    response = await ask(router, "m")
    assert response.status_code == 429
    assert "scaled to zero" in response.text


async def test_wait_ends_with_the_same_status_if_the_router_stalls_across_the_deadline(pods):
    router = await start_router(pods, request_timeout=1.0)
    response = asyncio.ensure_future(ask(router, "m"))
    await eventually(lambda: router.router.cluster.gate.controller.waiting or response.done(), "the request waits")
    time.sleep(1.0)  # noqa: ASYNC251
    assert (await response).status_code == 429


async def test_other_models_do_not_wait_and_a_lost_one_has_no_pressure(pods):
    router = await start_router(pods, expected_models=("lost",))
    assert_absent(await ask(router, "lost"), "lost")
    assert (await ask(router, "never")).status_code in (404, 503)
    assert 'kvferry_pool_pressure{model="lost",role="both"} 0.0' in await router.metrics()
