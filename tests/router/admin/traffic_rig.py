"""A router over two models, with running and waiting requests for its traffic reports."""

import asyncio
import contextlib

from kvferry.keys import namespace_label
from tests.fakes.cluster import eventually
from tests.fakes.vllm import vllm_cluster

KEY = "test-admin-key-0123456789"
SERVERS = [{"models": ("m",)}, {"models": ("n",)}]
ACME = namespace_label("acme")


async def call(router, method, key=KEY, **body):
    response = await router.http.post(f"/admin/api/{method}", json=body, headers={"x-kvferry-key": key})
    return response.raise_for_status().json()


@contextlib.asynccontextmanager
async def two_models(**options):
    async with vllm_cluster(SERVERS, SERVERS, admin_key=KEY, **options) as router:
        await router.until(lambda body: body["whole"])
        yield router


@contextlib.asynccontextmanager
async def occupied(router, num_waiting=0):
    """Keep one request of the model m running, and some of the tenant acme waiting."""
    hold = router.decode[0].hold = asyncio.Event()
    router.http.timeout = None
    tasks = [asyncio.create_task(router.ask())]
    await eventually(lambda: router.decode[0].asked, "a request runs")
    tasks += [asyncio.create_task(router.ask(kv_namespace="acme")) for _ in range(num_waiting)]
    await eventually(lambda: len(router.cluster.router.cluster.gate.controller.waiting) == num_waiting, "the others wait")
    try:
        yield
    finally:
        hold.set()
        await asyncio.gather(*tasks)
