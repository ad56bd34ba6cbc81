"""Fake engines that come and go, and requests for their models."""

from dataclasses import replace

from aiohttp.test_utils import RawTestServer

from kvferry.clock import SystemClock
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.node import EngineInfo
from kvferry.types import Role
from tests.fakes.cluster import eventually, serving
from tests.fakes.sglang import FakeSglang
from tests.fakes.vllm import FakeVllm, listening


class Pods:
    """Announces a prefill and a decode instance for each model."""

    def __init__(self, engine, stack, template):
        self.engine = engine
        self.stack = stack
        self.template = template
        self.directory = EmbeddedDirectory(SystemClock())
        self.servers = {}
        self.nodes = {}

    def describe_sidecar(self, name):
        return replace(self.template, address=replace(self.template.address, node=name), worker=None)

    async def start(self, model, *adapters):
        kept = {}
        for role in (Role.PREFILL, Role.DECODE):
            if self.engine == "vllm":
                server = FakeVllm(kept)
                url = await self.stack.enter_async_context(listening(server))
            else:
                server = FakeSglang(role.value)
                listener = await self.stack.enter_async_context(RawTestServer(server.handle))
                url = f"http://127.0.0.1:{listener.port}"
            engine = EngineInfo(self.engine, url, 1, replace(self.template.worker, model=model, role=role))
            self.servers[model, role] = server
            self.nodes[model, role] = replace(self.describe_sidecar(f"{model}-{role.value}"), engine=engine)
        self.set_adapters(model, *adapters)
        for role in (Role.PREFILL, Role.DECODE):
            await self.directory.announce(self.nodes[model, role], 600)

    def set_adapters(self, model, *adapters):
        for role in (Role.PREFILL, Role.DECODE):
            server = self.servers[model, role]
            server.models = (model, *adapters)
            server.adapters = adapters
            cards = [{"id": model}, *({"id": each, "parent": model} for each in adapters)]
            server.info = {"served_model_name": model, "data": cards}

    async def stop(self, router, model, roles=(Role.PREFILL, Role.DECODE)):
        for role in roles:
            await self.directory.withdraw(self.nodes[model, role].address)
        registry = router.router.cluster.registry
        await eventually(lambda: not (registry.serves(model, self.engine) or registry.is_away(model)), "its pods are gone", 60)

    async def start_router(self, *models, **options):
        router = await self.stack.enter_async_context(serving([], wait_ready=False, listed_in=self.directory, **options))
        for model in models:
            await wait_for_status(router, model, 200)
        return router


async def ask(router, model, path="/v1/completions"):
    return await router.http.post(path, json={"model": model, "prompt": "the fox"})


async def wait_for_status(router, model, status):
    async def has_status():
        is_ready = router.router.cluster.registry.is_ready()
        return is_ready and (await ask(router, model)).status_code == status

    await eventually(has_status, f"{model} gets {status}", 60)


def assert_absent(response, model):
    assert response.status_code == 503
    assert f"model {model!r} has no decode instance" in response.json()["error"]["message"]
    assert "retry-after" in response.headers
