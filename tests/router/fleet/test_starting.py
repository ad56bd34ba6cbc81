"""A router that starts under traffic lets requests wait for the instances that are already running."""

import asyncio
import math
from functools import partial

import pytest

from kvferry.router.app import Router
from tests.fakes.cluster import eventually, serving
from tests.router.fleet.pods import ask


@pytest.fixture
def new_directory(monkeypatch):
    """Give routers a directory that has started with them, and return a function that ends the sidecars' time to announce."""

    def create_router(*arguments):
        router = Router(*arguments)
        router.cluster.has_new_directory = True
        return router

    set_seconds = partial(monkeypatch.setattr, "kvferry.router.cluster._ANNOUNCE_SECONDS", raising=False)
    set_seconds(math.inf)
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.05)
    monkeypatch.setattr("tests.fakes.cluster.Router", create_router)
    return partial(set_seconds, 0.0)


async def send(router, model):
    """Start a request, and return its task once the router has it."""
    task = asyncio.create_task(ask(router, model))

    async def has_arrived():
        return task.done() or "kvferry_requests_running 1.0" in await router.metrics()

    await eventually(has_arrived, "the request has arrived", 60)
    return task


@pytest.mark.parametrize("expected_models", [(), ("a", "b")])
async def test_requests_wait_for_the_instances_of_their_own_model(pods, new_directory, expected_models):
    router = await pods.start_router(expected_models=expected_models)
    for model in ("a", "b"):
        request = await send(router, model)
        await pods.start(model)
        assert (await request).status_code == 200


async def test_model_list_waits_for_the_first_instances(pods, new_directory):
    router = await pods.start_router()
    models = asyncio.create_task(router.http.get("/v1/models"))
    request = await send(router, "a")
    await pods.start("a")
    assert (await request).status_code == 200
    assert [each["id"] for each in (await models).json()["data"]] == ["a"]


async def test_wait_ends_if_no_sidecar_announces_itself(new_directory):
    async with serving([], wait_ready=False) as router:
        request = await send(router, "a")
        new_directory()
        assert (await request).status_code == 503
