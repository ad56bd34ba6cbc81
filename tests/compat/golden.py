"""Inputs and helpers shared by the recorder of the golden data and its tests."""

import contextlib
import hashlib

import numpy as np
import redis

from kvferry import Client, KVSpec
from kvferry.handoff import DataEndpoint
from kvferry.keys import Fingerprint, block_keys
from kvferry.layout import Axis, Layout
from kvferry.node import NodeInfo
from kvferry.types import NodeAddress
from tests.compat import snapshots
from tests.support.daemons import StoreDaemon, Worker, directory_server, worker_info

ENGINES = ("reference", "vllm")
NUM_BLOCKS = 8
NAMESPACE = "acme"
TOKENS = [7919 * index for index in range(4 * NUM_BLOCKS + 1)]


def load_worker(engine):
    recorded = snapshots.load("keys")[engine]
    return worker_info(layout=Layout.from_json(recorded["layout"]), fingerprint=Fingerprint.from_json(recorded["fingerprint"]))


def compute_keys(engine):
    return tuple(block_keys(NAMESPACE, load_worker(engine).fingerprint, 4, TOKENS))


def describe_identity(layout, fingerprint):
    """Return the serialized identity and, for several inputs, the last block key, which depends on all earlier ones."""
    inputs = [("", 4, ()), (NAMESPACE, 16, ()), ("größe", 4, (b"lora", b"\xff"))]
    keys = [block_keys(namespace, fingerprint, size, TOKENS, extra)[-1].hex() for namespace, size, extra in inputs]
    return {"layout": layout.to_json(), "fingerprint": fingerprint.to_json(), "digest": fingerprint.digest(), "keys": keys}


def make_node(engine):
    endpoint = DataEndpoint("host", "/run/kvferry/data.sock", "node.example:7200")
    return NodeInfo(NodeAddress(engine, "0123456789abcdef"), "node.example:7100", endpoint, load_worker(engine), engine == "vllm")


def make_content(layout):
    return hashlib.shake_128(b"golden").digest(NUM_BLOCKS * layout.block_bytes)


def view_blocks(worker):
    """Return the worker's pool as a byte array whose first axis is the block."""
    layout = worker.layout
    pool = worker.arena.array[: layout.pool_bytes].reshape(*layout.pool_shape[:-1], layout.row_bytes)
    return np.moveaxis(pool, layout.order.index(Axis.BLOCK), 0)


@contextlib.asynccontextmanager
async def run_daemon(folder, engine):
    """Run a daemon process with its tiers in ``folder``/disk and ``folder``/objects, and attach a worker."""
    flags = (f"--disk-dir={folder}/disk", f"--disk-bytes={NUM_BLOCKS * 4160}", f"--object-url=file://{folder}/objects")
    async with directory_server(folder / "dir.sock", knows_blocks=True) as directory:
        daemon = StoreDaemon("n", folder, f"unix:{folder}/dir.sock", *flags)
        try:
            await daemon.ready(directory)
            async with Worker(daemon.socket_dir, load_worker(engine)) as worker:
                yield daemon, worker
        finally:
            await daemon.close()


def open_client(folder):
    """Return a client whose embedded sidecar has its tiers in ``folder``/disk and ``folder``/objects."""
    spec = KVSpec("m", layers=2, heads=2, head_dim=2, dtype="float32", block_tokens=4)
    sidecar = {
        "store_bytes": "1MiB",
        "disk_dir": folder / "disk",
        "disk_bytes": 1 << 16,
        "object_url": f"file://{folder}/objects",
    }
    return Client(spec, sidecar=sidecar, namespace=NAMESPACE, weight_version="step-7")


def make_client_kv():
    return np.arange(2 * 2 * 4 * NUM_BLOCKS * 2 * 2, dtype=np.float32).reshape(2, 2, 4 * NUM_BLOCKS, 2, 2)


def dump_redis(url):
    """Return all keys without a TTL as {key: [type, value]}, with bytes decoded as Latin-1."""
    with redis.Redis.from_url(url, encoding="latin-1", decode_responses=True) as client:
        read = {"hash": client.hgetall, "string": client.get, "zset": lambda key: dict(client.zscan_iter(key))}
        return {key: [client.type(key), read[client.type(key)](key)] for key in client.scan_iter() if client.ttl(key) == -1}


def restore_redis(url, entries):
    with redis.Redis.from_url(url) as client:
        for key, (kind, value) in entries.items():
            if kind == "hash":
                client.hset(key, mapping={field.encode("latin-1"): text.encode("latin-1") for field, text in value.items()})
            else:
                {"string": client.set, "zset": client.zadd}[kind](key, value)
