"""Real sidecars in this process, and clients that are closed after the test."""

import asyncio
import json
import time
from contextlib import ExitStack
from itertools import count

import numpy as np
import pytest

import kvferry
from kvferry.common.options import parse
from kvferry.config import DaemonConfig
from kvferry.control import Empty
from kvferry.kvstore.daemon.main import serve
from kvferry.proto.codec import api, rpc
from kvferry.workers.client.sidecar.jobs import Jobs
from kvferry.workers.mooncake.store import MooncakeDistributedStore
from tests.support.daemons import get_sidecar

SPEC = kvferry.KVSpec("model-a", layers=3, heads=4, head_dim=16, dtype="float32", block_tokens=4)


def random_kv(*middle, seed=0):
    """Return KV of ``SPEC``, with ``(tokens,)`` or ``(blocks, block_tokens)`` as the middle axes."""
    return np.random.default_rng(seed).standard_normal((3, 2, *middle, 4, 16), np.float32)


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not (value := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    return value


def run(coroutine):
    return asyncio.run_coroutine_threadsafe(coroutine, Jobs(1).loop).result()


class Sidecar:
    def __init__(self, path, flags):
        self.path = path
        defaults = {"socket_dir": path, "pool_bytes": "4KiB", "store_bytes": "1MiB"}
        arguments = [f"--{name.replace('_', '-')}={value}" for name, value in (defaults | flags).items()]
        self._config = parse(DaemonConfig, ["--grow-pool", *arguments], {}, prog="daemon")
        self.start()

    def start(self):
        async def serve_until_stopped():
            async with serve(self._config) as self.node:
                await self._stop.wait()

        self.node = None
        self._stop = asyncio.Event()
        self._serving = asyncio.run_coroutine_threadsafe(serve_until_stopped(), Jobs(1).loop)
        wait_until(lambda: self.node or (self._serving.done() and self._serving.result()))

    @property
    def ordering(self):
        """The service that keeps the order of puts, deletes and erases for all of the sidecar's stores."""
        return get_sidecar(self.node)._ordering

    def stop(self):
        Jobs(1).loop.call_soon_threadsafe(self._stop.set)
        self._serving.result()

    def call(self, method, request, pool=""):
        async def call():
            async with rpc.connect(rpc.with_route(self.node.control, pool)) as channel:
                return await rpc.call(channel, method, request, 30, "sidecar")

        return run(call())

    def status(self, pool=""):
        return self.call(api.GET_STATUS, Empty(), pool)


@pytest.fixture
def start_sidecar(tmp_path):
    numbers = count()
    with ExitStack() as stack:

        def start(**flags):
            sidecar = Sidecar(tmp_path / f"s{next(numbers)}", flags)
            stack.callback(sidecar.stop)
            return sidecar

        yield start


@pytest.fixture
def connect(start_sidecar):
    with ExitStack() as stack:
        yield lambda spec=SPEC, sidecar=None, **options: stack.enter_context(
            kvferry.Client(spec, (sidecar or start_sidecar()).path, **options)
        )


@pytest.fixture
def open_mooncake(start_sidecar, monkeypatch):
    """Set up our ``MooncakeDistributedStore``, with blocks of 4 KiB and leases that outlast the test."""
    monkeypatch.setattr("kvferry.workers.mooncake.client._LEASE_SECONDS", 3600.0)
    with ExitStack() as stack:

        def open_store(sidecar=None, namespace="model", tenant="default", **options):
            monkeypatch.setenv("KVFERRY_SOCKET_DIR", str((sidecar or start_sidecar()).path))
            monkeypatch.setenv("KVFERRY_MOONCAKE_NAMESPACE", namespace)
            monkeypatch.setenv("KVFERRY_MOONCAKE_OPTIONS", json.dumps({"value_block_bytes": "4KiB", **options}))
            store = MooncakeDistributedStore()
            stack.callback(store.close)
            assert store.setup("localhost", "P2PHANDSHAKE", 0, 0, "tcp", "", "", tenant_id=tenant) == 0
            return store

        yield open_store
