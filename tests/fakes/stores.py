"""Real sidecars behind a real router. Their ranks only attach, and fake vLLM servers take the requests."""

import asyncio
import contextlib
import json
from dataclasses import replace

from kvferry.cli import blocks
from kvferry.config import DaemonConfig
from kvferry.control import Acquire, FindBlocks, OpenRank, Seal
from kvferry.keys import block_keys
from kvferry.kvstore.daemon.main import serve
from kvferry.proto.codec import api, rpc
from kvferry.router.main import DirectoryService
from kvferry.types import Role
from tests.fakes.cluster import eventually, serving
from tests.fakes.vllm import FakeVllm, VllmCluster, listening
from tests.support.daemons import FINGERPRINT, LAYOUT, Worker, worker_info

ADMIN_KEY = "an-admin-key-for-tests"
STORE_BLOCKS = 32  # Per rank.


async def call(target, method, request):
    async with rpc.connect(target) as channel:
        return await rpc.call(channel, method, request, 30, target)


def compute_keys(text, namespace="", fingerprint=FINGERPRINT):
    return tuple(block_keys(namespace, fingerprint, LAYOUT.block_tokens, text.encode()))


def get_stage_fingerprint(stage):
    return replace(FINGERPRINT, dtype=f"stage {stage}") if stage else FINGERPRINT


class StoreFleet(VllmCluster):
    """The first letter of an instance's name selects its role. ``workers`` has the first rank of each pipeline stage."""

    def __init__(self, cluster, stack, folder):
        super().__init__(cluster.http, [], [], cluster)
        self.stack = stack
        self.folder = folder
        self.target = f"unix:{folder}/directory.sock"
        self.kept = {}
        self.servers = {}
        self.controls = {}
        self.primaries = {}
        self.workers = {}

    async def add(self, name, tp_size=1, pp_size=1, obstacle="", *, has_store=True, is_announced=True, **options):
        enter = self.stack.enter_async_context
        folder = self.folder / name
        role = {"p": Role.PREFILL, "d": Role.DECODE}[name[0]]
        self.servers[name] = FakeVllm(self.kept)
        self.workers[name] = []
        if is_announced:
            options |= {"role": role, "engine_url": await enter(listening(self.servers[name]))}
        store_bytes = STORE_BLOCKS * LAYOUT.block_bytes * has_store
        config = DaemonConfig(
            node=name, socket_dir=folder, directory=self.target, pool_bytes=64 << 10, store_bytes=store_bytes, **options
        )
        self.primaries[name] = await enter(serve(config))
        self.controls[name] = self.primaries[name].control
        for rank in range(tp_size * pp_size):
            stage = rank // tp_size
            first = rank - rank % tp_size
            wanted = OpenRank("vllm", rank, rank, tp_size, not obstacle, pp_size, 0, tp_size, first, obstacle)
            pools = await call(f"unix:{folder}/control.sock", api.OPEN_RANK, wanted)
            engine = replace(worker_info(layout=replace(LAYOUT, blocks=9), context=8), model="m", target="")
            engine = replace(engine, model_dir=str(self.folder / "model"))
            await enter(Worker(folder / pools.transfer, engine))
            if pools.store:
                info = replace(worker_info(Role.STORE, fingerprint=get_stage_fingerprint(stage)), model="m", engine_id=name)
                worker = await enter(Worker(folder / pools.store, info))
                self.workers[name] += [worker] if rank == first else []
        router = self.cluster.router

        def is_known():
            pools = [node for node in router.cluster.registry.nodes() if name in (node.sidecar, node.address.node)]
            num_stores = sum(bool(node.sidecar and node.worker) for node in pools)
            return (num_stores, len(pools) - num_stores) == (len(self.workers[name]), tp_size * pp_size)

        await eventually(is_known, "the pools are listed", 30)
        if is_announced:
            await self.until(lambda body: (name, "ready") in [(each["node"], each["state"]) for each in body["instances"]])
            [monitor] = [each for each in router.backend.vllm.monitors.values() if each.instance.label == name]
            router.backend.vllm.prefixes.update(monitor)  # The next health check would.

    async def store(self, name, text, namespace=""):
        """Store a prompt on each pipeline stage of an instance."""
        for stage, worker in enumerate(self.workers[name]):
            keys = compute_keys(text, namespace, get_stage_fingerprint(stage))
            owner = "r/prefill"
            held = await worker.call(api.ACQUIRE, Acquire(owner, keys, len(keys), namespace, skip_restore=True))
            await worker.call(api.SEAL, Seal(owner, held.blocks, keys))
            await worker.release(owner)

    async def count_in_memory(self, name, text, namespace=""):
        return await call(f"{self.controls[name]}#store0", api.FIND_BLOCKS, FindBlocks(compute_keys(text, namespace)))

    async def admin(self, method, **fields):
        response = await self.http.post(f"/admin/api/{method}", json=fields, headers={"authorization": f"Bearer {ADMIN_KEY}"})
        return response.json()


@contextlib.asynccontextmanager
async def store_fleet(folder, **options):
    async with serving([], wait_ready=False, admin_key=ADMIN_KEY, **options) as cluster, contextlib.AsyncExitStack() as stack:
        fleet = StoreFleet(cluster, stack, folder)
        server = await rpc.new_server([DirectoryService(cluster.directory).handlers()])
        rpc.bind(server, fleet.target)
        await server.start()
        stack.push_async_callback(server.stop, 0)
        yield fleet


async def run_blocks(capsys, *arguments):
    assert await asyncio.to_thread(blocks.run, [*arguments, "--json"]) == 0, capsys.readouterr()
    return json.loads(capsys.readouterr().out)
