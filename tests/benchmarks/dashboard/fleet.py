"""A real router process, and real sidecars in one thread of this process. They have tiny blocks and no engines."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import resource
import secrets
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random

from kvferry.common.installation import build_module_command
from kvferry.common.options import environment_of_children
from kvferry.config import DaemonConfig
from kvferry.errors import PeerUnavailableError
from kvferry.handoff import Ticket
from kvferry.keys import KEY_BYTES, BlockKey, Fingerprint, Namespace
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.main import serve
from kvferry.kvstore.daemon.membership.directory_client import open_directory
from kvferry.launch.cluster import free_port
from kvferry.launch.http import get
from kvferry.layout import DType, Layout
from kvferry.node import WorkerInfo
from kvferry.security import PeerRole
from kvferry.security.members import use_local_credentials
from kvferry.transfer.transport import TrafficClass
from kvferry.types import Pin, RequestId, Role, decode_owner, prefill_owner
from tests.support.daemons import find_store

_LAYOUT = Layout(layers=1, tensors=2, heads=1, head_dim=1, dtype=DType.BFLOAT16, block_tokens=16, blocks=1)
_WORKER = WorkerInfo(Role.STORE, "simulated", "simulated", "", 4096, _LAYOUT, Fingerprint("simulated", "1", "bfloat16"))
_TENANTS = tuple(map(Namespace, ("", "agents", "batch", "chat", "code", "search")))
_SHARED_BLOCKS = 32
_MAX_OWN_BLOCKS = 256
_NUM_HOLDS = 8
_NUM_HANDOFFS = 100
_START_SECONDS = 120.0


@dataclass(frozen=True, slots=True)
class SimulatedCluster:
    url: str
    admin_key: str
    router_pid: int


@contextlib.contextmanager
def simulated_cluster(num_nodes: int, num_blocks: int) -> Iterator[SimulatedCluster]:
    """Run a cluster that caches ``num_blocks`` blocks in all, once its directory has them."""
    use_local_credentials(PeerRole.SIDECAR)
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    with tempfile.TemporaryDirectory() as folder, _run_router(Path(folder)) as cluster, asyncio.Runner() as runner:
        ready = asyncio.Event()
        stop = asyncio.Event()
        loop = runner.get_loop()
        serving = loop.create_task(_run_sidecars(Path(folder), num_nodes, -(-num_blocks // num_nodes), ready, stop))
        serving.add_done_callback(lambda _: ready.set())
        runner.run(ready.wait())
        if serving.done():
            serving.result()
        (thread := threading.Thread(target=loop.run_until_complete, args=(serving,))).start()
        gc.freeze()  # Otherwise each collection would traverse the blocks of all sidecars, and stop them all.
        try:
            yield cluster
        finally:
            loop.call_soon_threadsafe(stop.set)
            thread.join()
            gc.unfreeze()


@contextlib.contextmanager
def _run_router(folder: Path) -> Iterator[SimulatedCluster]:
    port = free_port("127.0.0.1", 0)
    key = secrets.token_urlsafe(24)
    flags = (f"--port={port}", f"--directory-listen=unix:{folder}/directory", "--log-level=warning", "--die-with-parent")
    environment = {**environment_of_children(), "KVFERRY_ADMIN_KEY": key}
    with subprocess.Popen(build_module_command("kvferry.cli", "router", *flags), env=environment) as router:
        try:
            url = f"http://127.0.0.1:{port}"
            deadline = time.monotonic() + _START_SECONDS
            while get(f"{url}/health")[0] != 200:
                if router.poll() is not None or time.monotonic() > deadline:
                    raise PeerUnavailableError("the router did not start")
                time.sleep(0.1)
            yield SimulatedCluster(url, key, router.pid)
        finally:
            router.terminate()


async def _run_sidecars(folder: Path, num_nodes: int, blocks_per_node: int, ready: asyncio.Event, stop: asyncio.Event) -> None:
    nodes = list[CachePool]()
    target = f"unix:{folder}/directory"
    async with contextlib.AsyncExitStack() as stack:
        directory = open_directory(target)
        stack.push_async_callback(directory.close)
        last_keys = []
        for index in range(num_nodes):
            random = Random(index)
            capacity = int(blocks_per_node * random.uniform(1, 1.5)) + _MAX_OWN_BLOCKS
            config = DaemonConfig(
                node=f"node-{index}", socket_dir=folder / str(index), directory=target, pool_bytes=capacity * _LAYOUT.block_bytes
            )
            node = await find_store(await stack.enter_async_context(serve(config)), config.socket_dir)
            nodes.append(node)
            stack.callback(node.detach, (await node.attach(_WORKER))[0])
            last_keys.append(await _fill(node, blocks_per_node, random))
        for source, destination in zip(nodes[::2], nodes[1::2], strict=False):
            for index in range(_NUM_HANDOFFS):
                await _hand_off(source, destination, RequestId(f"cmpl-{index}"))
        async with asyncio.timeout(_START_SECONDS):
            for key in last_keys:
                while not await directory.locate([key]):  # noqa: ASYNC110 - another process changes this
                    await asyncio.sleep(0.1)
        await asyncio.sleep(1)  # The router polls its directory.
        ready.set()
        await stop.wait()


async def _fill(node: CachePool, num_blocks: int, random: Random) -> BlockKey:
    """Cache conversations that start with their tenant's system prompt, add hits, a pin and holds, and return the last key."""
    store = node.state.generation.store
    keys = list[BlockKey]()
    while (num_missing := num_blocks - store.counts().cached) > 0:
        tenant = random.choice(_TENANTS)
        keys = _draw_keys(Random(tenant), _SHARED_BLOCKS) + _draw_keys(
            random, min(num_missing, random.randint(1, _MAX_OWN_BLOCKS))
        )
        for _ in range(random.choice((1, 1, 1, 1, 3))):
            owner = prefill_owner(RequestId(f"cmpl-{random.getrandbits(64):x}"))
            blocks = store.acquire(owner, keys, len(keys), tenant).blocks
            node.lookups.answered(owner, tenant, keys)
            store.seal(owner, blocks, keys)
            store.release(owner)
        await asyncio.sleep(0)
    store.ask(lambda pool, _: pool.pin(keys[-1:], Pin.SOFT))
    for index in range(_NUM_HOLDS):
        store.acquire(decode_owner(RequestId(f"running-{index}")), (), random.randint(1, 16), random.choice(_TENANTS))
    return keys[-1]


def _draw_keys(random: Random, count: int) -> list[BlockKey]:
    return [BlockKey(random.randbytes(KEY_BYTES)) for _ in range(count)]


async def _hand_off(source: CachePool, destination: CachePool, request: RequestId) -> None:
    """Transfer one block, which leaves a record in the source's status."""
    ours = source.state.generation.store
    theirs = destination.state.generation.store
    owner = prefill_owner(request)
    ours.acquire(owner, (), 1)
    grant = destination.holds.open_grant(request, _LAYOUT.block_tokens, (), _START_SECONDS)
    ticket = Ticket(grant, destination.address, destination.endpoint, theirs.layout, theirs.fingerprint)
    await source.pushes.copy(source.state.generation, owner, ticket, _START_SECONDS, TrafficClass.HANDOFF)
    await destination.incoming.await_grant(grant.grant, grant.epoch)
    ours.release(owner)
    theirs.release(decode_owner(request))
