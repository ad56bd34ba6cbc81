"""Fake vLLM instances that announce themselves to a real router."""

from dataclasses import replace

from kvferry.clock import SystemClock
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.kvstore.directory.node_json import node_from_json, node_to_json
from kvferry.node import EngineInfo
from kvferry.types import Role
from tests.fakes.cluster import eventually
from tests.fakes.node import FakeNode
from tests.fakes.vllm import FakeVllm, VllmCluster, listening

PROMPT = "0123456789abcdef" * 16


class Fleet(VllmCluster):
    """A router without flags. The first letter of a node's name selects its role."""

    def __init__(self, cluster, stack, model_dir, hub):
        super().__init__(cluster.http, [], [], cluster)
        self.stack = stack
        self.model_dir = model_dir
        self.hub = hub
        self.kept = {}
        self.servers = {}
        self.nodes = {}

    async def start_node(self, name, directory=None):
        role = {"p": Role.PREFILL, "d": Role.DECODE, "s": Role.STORE, "b": Role.BOTH}[name[0]]
        node = FakeNode(name, role, self.model_dir, self.hub)
        await node.start(directory or EmbeddedDirectory(SystemClock()))
        self.stack.push_async_callback(node.die)
        self.nodes[name] = node.info
        return node.info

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
