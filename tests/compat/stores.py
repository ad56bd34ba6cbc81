"""Formats and contents of the stores in ``released/COMMIT/stores/``, which the recorder and the tests share."""

import contextlib
import hashlib
import os
from dataclasses import replace
from unittest import mock

import numpy as np

from kvferry import Client, KVSpec
from kvferry.control import Acquire, ListPrompts, Seal
from kvferry.kvstore.disk.records import DESCRIPTION_BYTES, read_records
from kvferry.proto.codec import api
from kvferry.workers.attachment import attach_memory
from kvferry.workers.mooncake.store import MooncakeDistributedStore
from tests.kvstore.daemon.conftest import POOL, Worker
from tests.workers.conftest import Sidecar

NAMESPACE = "acme"
SLOTS_PER_DRIVE = 12

SPEC = KVSpec("m", layers=2, heads=2, head_dim=8, dtype="float32", block_tokens=4)
VALUE_CLIENTS = {"plain": (None, {"value_block_bytes": "4KiB"}), "spec": (SPEC, {})}
# Without a spec, a block holds 4,032 bytes after the header. With one, it holds 960.
VALUE_SIZES = {"empty": 0, "größe": 960, b"\xff\x00": 961, "replaced": 4033}
MOONCAKE_SIZES = {"default": {"key": 1, "größe": 4033}, "tenant": {"key": 4032}}  # by tenant

# Each pool holds more blocks than fit on one drive, so its prefix continues on the next.
SHARED_SPECS = {"mla-tp2": replace(SPEC, latent=True, heads=1, tp_size=2), "gqa-tp4": replace(SPEC, tp_size=4)}
TOKENS = [7919 * index for index in range(4 * (SLOTS_PER_DRIVE + 3))]


@contextlib.contextmanager
def run_sidecar(folder, num_slots=SLOTS_PER_DRIVE):
    """Run a sidecar with a drive for each rank in ``folder``/disk, and its objects in ``folder``/objects."""
    (folder / "objects").mkdir(parents=True, exist_ok=True)
    flags = {"disk_dir": folder / "disk/drive{rank}", "disk_bytes": num_slots * 4160, "store_bytes": "256KiB"}
    sidecar = Sidecar(folder / "s", flags | {"object_url": f"file://{folder}/objects"})
    try:
        yield sidecar
    finally:
        sidecar.stop()


def make_bytes(name, size):
    return hashlib.shake_128(repr(name).encode()).digest(size)


def open_values(sidecar, case):
    spec, options = VALUE_CLIENTS[case]
    return Client(spec, sidecar.path, namespace=NAMESPACE, **options)


@contextlib.contextmanager
def open_mooncake(sidecar, tenant):
    variables = {
        "KVFERRY_SOCKET_DIR": str(sidecar.path),
        "KVFERRY_MOONCAKE_NAMESPACE": NAMESPACE,
        "KVFERRY_MOONCAKE_OPTIONS": '{"value_block_bytes": "4KiB"}',
    }
    with mock.patch.dict(os.environ, variables), contextlib.closing(MooncakeDistributedStore()) as store:
        assert store.setup(tenant_id=tenant) == 0
        yield store


def describe_indexes(folder):
    """Return the records of each disk index under ``folder``, by its relative path."""
    indexes = {}
    for path in folder.rglob("index"):
        indexes[str(path.relative_to(folder))] = [
            [each.slot, each.key.hex(), each.parent and each.parent.hex(), each.checksum, each.turn, each.tenant]
            for each in read_records(path.read_bytes()[DESCRIPTION_BYTES:])
        ]
    return indexes


def open_rank(sidecar, case, rank):
    spec = replace(SHARED_SPECS[case], tp_rank=rank)
    return Client(spec, sidecar.path, namespace=NAMESPACE, ranks_per_sidecar=spec.tp_size)


def make_rank_kv(case, rank):
    """Return the KV of ``TOKENS`` for the one head that a rank holds."""
    spec = SHARED_SPECS[case]
    shape = (spec.layers, 1 if spec.latent else 2, len(TOKENS), 1, spec.head_dim)
    return np.arange(np.prod(shape), dtype=np.float32).reshape(shape) + rank * spec.heads // spec.tp_size / 2


class HybridEngine:
    """Two ranks' shared pool, with the calls that the vLLM connector makes. A block's content follows from its key."""

    def __init__(self, sidecar):
        self.worker = Worker(sidecar, num_ranks=2)
        self._arena = attach_memory(sidecar.path / POOL, self.worker.attached, 30)
        layout = self.worker.attached.layout
        pages = self._arena.array[: layout.pool_bytes].reshape(layout.layers, layout.tensors, layout.blocks, -1)
        self._blocks = np.moveaxis(pages, 2, 0)
        self._block_bytes = layout.block_bytes

    def close(self):
        self.worker.close()
        self._arena.close()

    def store(self, keys, after=None):
        blocks = self.worker.call(api.ACQUIRE, Acquire("w/prefill", keys, len(keys), NAMESPACE, skip_restore=True)).blocks
        for block, key in zip(blocks, keys, strict=True):
            self._blocks[block].flat = np.frombuffer(make_bytes(key, self._block_bytes), np.uint8)
        self.worker.call(api.SEAL, Seal("w/prefill", blocks, keys, after))
        self.worker.call(api.RELEASE, "w/prefill")

    def count_hits(self, keys):
        """Look up ``keys``, check the bytes of the hits, and return their number."""
        held = self.worker.call(api.ACQUIRE, Acquire("r/prefill", keys, len(keys), NAMESPACE))
        found = [self._blocks[block].tobytes() for block in held.blocks[: held.cached_blocks]]
        self.worker.call(api.RELEASE, "r/prefill")
        assert found == [make_bytes(key, self._block_bytes) for key in keys[: len(found)]]
        return len(found)

    def list_prefixes(self):
        """Return the length and the pin of each prefix in memory or on disk, by its last key in hex."""
        listed = self.worker.sidecar.call(api.LIST_PROMPTS, ListPrompts("", 0, disk=True), POOL).prompts
        return {each.key.hex(): [each.blocks, each.pin and each.pin.value] for each in listed}
