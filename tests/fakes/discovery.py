"""Fake vLLM instances that announce themselves to a real router."""

from dataclasses import replace

from kvferry.kvstore.directory.node_json import node_from_json, node_to_json
from kvferry.node import EngineInfo
from kvferry.types import Role
from tests.fakes.cluster import eventually
from tests.fakes.sidecar import fake_sidecar
from tests.fakes.vllm import FakeVllm, VllmCluster, listening

PROMPT = "0123456789abcdef" * 16


class Fleet(VllmCluster):
    """A router without flags. The first letter of a node's name selects its role."""

    def __init__(self, cluster, stack):
        super().__init__(cluster.http, [], [], cluster)
        self.stack = stack
        self.kept = {}
        self.servers = {}
        self.nodes = {}

    async def start_node(self, name):
        role = {"p": Role.PREFILL, "d": Role.DECODE, "s": Role.STORE, "b": Role.BOTH}[name[0]]
        self.nodes[name] = await self.stack.enter_async_context(fake_sidecar(name, role))
        return self.nodes[name]

    async def add(self, *names):
        for name in names:
            self.servers[name] = FakeVllm(self.kept)
            url = await self.stack.enter_async_context(listening(self.servers[name]))
            info = await self.start_node(name)
            self.nodes[name] = replace(info, worker=None, engine=EngineInfo("vllm", url, 1, replace(info.worker, model="m")))
            await self.cluster.directory.announce(self.nodes[name], 600)
        await self.until(lambda body: {each["node"] for each in body["instances"] if each["state"] == "ready"} >= set(names))

    async def announce(self, name, **changes):
        info = replace(self.nodes[name], **changes)
        await self.cluster.directory.announce(info, 600)
        await eventually(lambda: info in self.cluster.router.cluster.registry.nodes(), "the router has the announcement")


async def route(router, count=4, side="prefill", **fields):
    return {(await router.ask(**fields)).json()["kvferry"][side] for _ in range(count)}


async def change_worker(fleet, name, **changes):
    engine = fleet.nodes[name].engine
    changed = replace(fleet.nodes[name], engine=replace(engine, worker=replace(engine.worker, **changes)))
    await fleet.announce(name, engine=node_from_json(node_to_json(changed)).engine)
