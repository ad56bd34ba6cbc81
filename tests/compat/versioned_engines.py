"""Engines without vLLM that run on this version and on released ones. As a script, it serves :class:`Host` on its stdin."""

import json
import sys
import time
import traceback
from contextlib import suppress
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import numpy as np

import kvferry
from kvferry.keys import Fingerprint
from kvferry.layout import Axis, DType, Layout
from kvferry.node import WorkerInfo
from kvferry.types import Role
from kvferry.workers.vllm.params import Source
from kvferry.workers.vllm.settings import Settings

ORDER = (Axis.LAYER, Axis.BLOCK, Axis.HEAD, Axis.TENSOR, Axis.TOKEN)
LAYOUT = Layout(layers=3, tensors=2, heads=4, head_dim=8, dtype=DType.FLOAT32, block_tokens=4, blocks=24, order=ORDER)
SOURCE = (7, 2, 4, 9, 10, 11, 20, 1, 3)
TARGET = (23, 22, 5, 6, 7, 0, 12, 14, 13)
NUM_SLOTS = {1: 12, 2: 8}  # by TP size. A prompt has several segments, and in the larger pool one credit covers them all.
SECONDS = 60


def find(*names):
    """Return the first of the ``module:name`` in ``kvferry.workers`` that this version has."""
    for module, _, name in (each.partition(":") for each in names):
        with suppress(ModuleNotFoundError):
            return getattr(import_module(f"kvferry.workers.{module}"), name)
    return None


Agent = find("vllm.agent:TransferAgent", "vllm.carrier:Carrier")
Plan = find("vllm.metadata:StepPlan", "vllm.orders:Orders")
Prompt = find("vllm.metadata:Prompt", "vllm.orders:Prompt")
Load = find("vllm.metadata:Load", "vllm.orders:Load")
Chunk = find("vllm.metadata:Chunk")
DeviceCache = find("vllm.device_cache:DeviceCache", "vllm.staging.cache:DeviceCache")
assign_shards = find("vllm.legacy.shards:assign_shards", "vllm.shards:assign_shards", "vllm.parts:parts_of")
IS_FIRST_RELEASE = Chunk is None
HAS_EARLY_OFFERS = "started" in Plan.__dataclass_fields__


def make_kv(request, rank, tp_size):
    """Return a rank's part of a prompt's KV: [layer, block, head, tensor, token, dim]."""
    whole = np.random.default_rng(list(request.encode())).random((3, len(SOURCE), 4, 2, 4, 8), np.float32)
    return np.split(whole, tp_size, axis=2)[rank]


class VllmRank:
    def __init__(self, socket_dir, rank, tp_size, max_tp_size, *, is_staged):
        self.layout = layout = replace(LAYOUT, heads=4 // tp_size, tp_rank=rank, tp_size=tp_size)
        settings = Settings(Path(socket_dir), attach_seconds=SECONDS, most_ranks=max_tp_size)
        shards = assign_shards(rank, tp_size, max_tp_size)
        memory = np.zeros(layout.pool_bytes, np.uint8)
        pool = shards.layout(layout)
        self.cache = None
        options = {} if IS_FIRST_RELEASE else {"local_rank": rank}
        if is_staged:
            settings = replace(settings, staging_bytes=NUM_SLOTS[tp_size] * layout.block_bytes)
            self.cache = options["device_cache"] = DeviceCache(find("device.base:HostDevice")(), memory, pool, settings)
            pool = self.cache.pool_layout
        info = WorkerInfo(Role.BOTH, "", "tiny", "/nowhere", 64, pool, Fingerprint("tiny", "r1", "float32"))
        self.agent = agent = Agent(settings, info, shards, **options)
        agent.start()
        connection = agent.tie if IS_FIRST_RELEASE else agent.connection
        session = connection.daemon() if IS_FIRST_RELEASE else connection.select_session()
        if is_staged:
            self.cache.use(session, agent.endpoint.pool_dir)
        connection.use(session)
        self._arena = session.arena
        self.kv = (memory if is_staged else session.arena.array[: layout.pool_bytes]).view(np.float32).reshape(layout.pool_shape)
        self.address = agent.address
        self.holds = set()
        self.take_finished = agent.take_ended if IS_FIRST_RELEASE else agent.take_finished

    def prefill(self, request, _):
        """Compute the prompt in two steps. A rank that can send a cached prefix early finds the first block cached."""
        kv = make_kv(request, self.layout.tp_rank, self.layout.tp_size)
        for first, end in ((0, 2), (2, len(SOURCE))):
            blocks = SOURCE[first:end]
            plan = {"prompts": (Prompt(request, request, (SOURCE,)),)} if first else {}
            if HAS_EARLY_OFFERS and not first:
                plan["started"] = (Prompt(request, request, (), num_blocks=(len(SOURCE),)),)
            if HAS_EARLY_OFFERS or self.cache:
                plan["chunks"] = (Chunk(request, blocks, first and self.cache is not None, *[first] * HAS_EARLY_OFFERS),)
            if "prefixes" in Plan.__dataclass_fields__ and not first:
                self.kv[:, blocks[0]] = kv[:, 0]
                cached = Chunk(request, blocks[:1], first=0, end_token=self.layout.block_tokens)
                plan["prefixes"] = (find("vllm.metadata:Prefix")(cached, find("vllm.metadata:Writer").EARLIER),)
                plan["chunks"] = (Chunk(request, blocks[1:], first=1),)
            self.agent.begin(Plan(**plan))
            self.kv[:, blocks] = kv[:, first:end]
            for _ in range(self.layout.layers):
                self.agent.layer_written()
            self.agent.end()
        self._finished = self.take_finished([request]).sent

    def load(self, request, addresses, is_early):
        self.agent.load([Load(request, Source("engine", tuple(addresses), request, early=is_early), TARGET, 0)])

    def wait(self, request, has_received):
        deadline = time.monotonic() + SECONDS
        finished = set() if has_received else self._finished
        while request not in finished:
            assert time.monotonic() < deadline
            time.sleep(0.01)
            ended = self.take_finished([])
            assert not ended.failed
            finished = ended.sent | ended.received
        if has_received:
            assert np.array_equal(self.kv[:, TARGET], make_kv(request, self.layout.tp_rank, self.layout.tp_size))

    def close(self):
        self.agent.close()
        if self.cache:
            self.cache.close()
        self._arena.close()  # A real engine's process would exit. Its successor in the other host waits for that.


class ClientRank:
    def __init__(self, socket_dir, rank, tp_size):
        self.spec = spec = kvferry.KVSpec(
            "tiny", layers=3, heads=4, head_dim=8, dtype="float32", block_tokens=4, tp_rank=rank, tp_size=tp_size
        )
        self.client = kvferry.Client(spec, socket_dir, timeout=SECONDS)
        tensors = np.zeros((3, 2, LAYOUT.blocks, 4, 4 // tp_size, 8), np.float32)
        self.cache = self.client.register(tensors, staging_bytes=NUM_SLOTS[tp_size] * spec.layout.block_bytes)
        self.kv = tensors.transpose(0, 2, 4, 1, 3, 5)
        self.address = self.cache.address
        self.close = self.client.close

    def prefill(self, request, num_decode_ranks):
        self.kv[:, SOURCE] = make_kv(request, self.spec.tp_rank, self.spec.tp_size)
        self._job = self.cache.send(request, len(SOURCE), num_receivers=max(1, num_decode_ranks // self.spec.tp_size))
        self._job.write(SOURCE[:2])
        self._job.write(SOURCE[2:], metadata=b"first token")

    def load(self, request, addresses, _):
        first = self.spec.tp_rank * len(addresses) // self.spec.tp_size
        self._job = self.cache.receive(request, TARGET, addresses[first : first + max(1, len(addresses) // self.spec.tp_size)])

    def wait(self, request, has_received):
        self._job.result()
        if has_received:
            assert self._job.metadata == b"first token"
            assert np.array_equal(self.kv[:, TARGET], make_kv(request, self.spec.tp_rank, self.spec.tp_size))


class Host:
    """Runs engines, each of which is named by its sidecar's socket directory."""

    def __init__(self):
        self._engines = {}

    def call(self, socket_dir, method, *arguments):
        """Call a method of each rank."""
        ranks = self._engines.setdefault(socket_dir, [])
        if method == "open":
            kind, tp_size, max_tp_size = arguments
            for rank in range(tp_size):
                place = socket_dir, rank, tp_size
                ranks.append(
                    ClientRank(*place) if kind == "client" else VllmRank(*place, max_tp_size, is_staged=kind == "staged")
                )
            return [rank.address for rank in ranks]
        for rank in self._engines.pop(socket_dir) if method == "close" else ranks:
            getattr(rank, method)(*arguments)
        return None


if __name__ == "__main__":
    assert Path(kvferry.__file__).is_relative_to(Path.cwd())
    host = Host()
    for line in sys.stdin:
        try:
            response = {"result": host.call(*json.loads(line))}
        except Exception:  # noqa: BLE001 - the test reports it
            response = {"error": traceback.format_exc()}
        sys.stdout.write(json.dumps(response) + "\n")
        sys.stdout.flush()
