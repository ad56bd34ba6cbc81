"""A router over real sidecars, and a client for its admin API."""

import contextlib
from dataclasses import replace
from types import SimpleNamespace

import grpc
import pytest

from kvferry.control import Acquire
from kvferry.keys import block_keys
from kvferry.proto.admin_pb2_grpc import AdminServiceStub
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.admin import METHODS
from kvferry.router.admin.transports import create_grpc_handlers
from kvferry.router.main import DirectoryService
from tests.fakes.cluster import eventually, serving
from tests.kvstore.daemon.cluster import POOL_BYTES, Cluster, call
from tests.support.daemons import FINGERPRINT, LAYOUT

KEY = "an-admin-key-for-tests"
TOKENS = list(range(3 * LAYOUT.block_tokens))
QUERY = {"token_ids": TOKENS, "tenant": "acme"}


class Admin:
    def __init__(self, router, sidecars, channel):
        self.router = router
        self.sidecars = sidecars
        self.channel = channel
        self.ranks = {}

    def __call__(self, method, auth=KEY, **fields):
        request = METHODS[method].request.message(**fields)
        return getattr(AdminServiceStub(self.channel), method)(
            request, metadata=[("authorization", f"Bearer {auth}")], timeout=60
        )

    async def fail(self, method, **fields):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await self(method, **fields)
        return caught.value.code().name

    async def add_instance(self, name, **options):
        await self.sidecars.sidecar(name, store_bytes=POOL_BYTES, **options)
        self.ranks[name] = [
            SimpleNamespace(worker=(await self.sidecars.store(agent, rank))[0], folder=agent.endpoint.store_dir)
            for rank, (agent, _) in enumerate(await self.sidecars.engine(name, 2))
        ]
        nodes = self.router.router.cluster.registry.nodes
        await eventually(lambda: sum(bool(node.worker) for node in nodes()) == 2 * len(self.ranks), "the stores are listed", 60)

    async def store(self, name, tokens=TOKENS, request="r", tenant="acme", has_drafter=False):
        """Store a prompt as an engine with named weights does, and return its key on the first rank."""
        salt = "version:7"
        extra_keys = [b"version:7"]
        if has_drafter:
            salt = "lookahead 1;version:7"
            extra_keys.append(b"lookahead" + tokens[0].to_bytes(4, "little"))
            tokens = tokens[1:]
        for rank, each in reversed(list(enumerate(self.ranks[name]))):
            keys = tuple(block_keys(tenant, replace(FINGERPRINT, dtype=f"rank {rank}"), LAYOUT.block_tokens, tokens, extra_keys))
            wanted = Acquire(owner := f"{request.format(rank=rank)}/prefill", keys, len(keys), tenant, salt)
            await each.worker.seal(owner, (await call(f"unix:{each.folder}/control.sock", api.ACQUIRE, wanted)).blocks, keys)
            await each.worker.release(owner)
        return keys[-1].hex()

    async def count_cached(self):
        instances = (await self("ListInstances")).instances
        return [pool.counts.cached for each in instances for pool in each.pools if "store" in pool.node]


@contextlib.asynccontextmanager
async def admin_api(folder, **options):
    async with serving([], wait_ready=False, admin_key=KEY, **options) as router, contextlib.AsyncExitStack() as stack:
        sidecars = Cluster(folder, router.directory, stack)
        handlers = create_grpc_handlers(router.router.admin, router.router.authenticator)
        server = await rpc.new_server([handlers, DirectoryService(router.directory).handlers()])
        rpc.bind(server, sidecars.target)
        await server.start()
        stack.push_async_callback(server.stop, 0)
        yield Admin(router, sidecars, await stack.enter_async_context(grpc.aio.insecure_channel(sidecars.target)))
