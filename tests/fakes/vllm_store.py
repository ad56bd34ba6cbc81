"""Runs the vLLM connector's store code, for a scheduler and its ranks, over plain memory and a stand-in for vLLM's block pool."""

import asyncio
import secrets
import threading
import time
from dataclasses import replace
from types import SimpleNamespace

from kvferry.control import OpenRank
from kvferry.proto.codec import api
from kvferry.types import Role
from kvferry.workers.attachment import request_pool
from kvferry.workers.vllm.identity.inputs import AdapterFiles, MediaHasher
from kvferry.workers.vllm.messages.store import StoreReport
from kvferry.workers.vllm.store.rank import RankStore
from kvferry.workers.vllm.store.scheduler import StoreScheduler
from kvferry.workers.vllm.store.worker import StoreWorker
from tests.support.daemons import FINGERPRINT, worker_info


class BlockPool:
    """Block 0 is the placeholder. ``cached`` maps (hash, group) to a block ID, and a request's hashes are its token counts."""

    hash_block_size = 1

    def __init__(self, size):
        self.blocks = [SimpleNamespace(block_id=n, block_hash=None, is_null=not n, ref_cnt=0) for n in range(size)]
        self.cached = {}

    def touch(self, blocks):
        for block in blocks:
            block.ref_cnt += 1

    def free_blocks(self, blocks):
        for block in blocks:
            block.ref_cnt -= 1
            assert block.ref_cnt >= 0

    def get_cached_block(self, block_hash, groups):
        return [self.blocks[self.cached[block_hash, groups[0]]]] if (block_hash, groups[0]) in self.cached else None

    @property
    def num_held(self):
        return sum(block.ref_cnt for block in self.blocks)


def make_request(tokens, **fields):
    tokens = list(tokens)
    request = SimpleNamespace(
        request_id=secrets.token_hex(4),
        all_token_ids=tokens,
        num_tokens=len(tokens),
        num_prompt_tokens=len(tokens),
        num_computed_tokens=0,
        block_hashes=list(range(1, len(tokens) + 1)),
        mm_features=(),
        **dict.fromkeys(("cache_salt", "kv_transfer_params", "lora_request", "prompt_embeds", "sampling_params")),
    )
    vars(request).update(fields)
    return request


def describe_rank(share, memory, fingerprint=FINGERPRINT, copier=None):
    return SimpleNamespace(share=share, memory=memory, fingerprint=fingerprint, copier=copier)


class StoreEngine:
    """An engine whose ``ranks`` use the sidecar at ``socket_dir``. With ``is_remote``, ranks run the indexes.

    With ``is_separate``, that sidecar is the ``store_dir`` of the engine's only rank.
    """

    def __init__(self, socket_dir, groups, ranks, *, has_events=False, is_remote=False, is_separate=False):
        self.pool = BlockPool(ranks[0].share.layout.blocks)
        self.scheduler = StoreScheduler(groups, self.pool, len(ranks), MediaHasher(), AdapterFiles(), has_events=has_events)
        self.workers = []
        self.requests = {}
        self.loads = {}
        self._socket_dir = socket_dir
        self._ranks = ranks
        self._is_remote = is_remote
        self._is_separate = is_separate

    async def __aenter__(self):
        loop = asyncio.get_running_loop()
        engine_id = secrets.token_hex(4)
        for number, rank in enumerate(self._ranks):
            share = rank.share
            tp_size = rank.share.layout.tp_size
            opening = OpenRank("vllm", number, number, tp_size, True, len(self._ranks) // tp_size)
            opening = replace(opening, num_store_ranks=share.num_ranks, store_rank=number - share.index)
            directory = self._socket_dir
            if not self._is_separate:
                directory /= (await request_pool(directory, api.OPEN_RANK, opening)).store
            info = replace(
                worker_info(Role.STORE, share.pool_layout, fingerprint=rank.fingerprint), target="engine", engine_id=engine_id
            )
            pool = RankStore(directory, info, share, loop, threading.Lock(), rank.copier, is_separate=self._is_separate)
            pool.use(rank.memory)
            self.workers.append(StoreWorker(pool, number, loop, self.scheduler.chains, None))
        await self.run_until(lambda: all(worker.pool.access for worker in self.workers))
        await self.step()
        return self

    async def __aexit__(self, *_):
        await asyncio.to_thread(self.scheduler.close)
        for worker in self.workers:
            await asyncio.to_thread(worker.close)
            await worker.pool.detach()

    async def step(self, request=None, num_tokens=0, tables=()):
        await asyncio.to_thread(self._step, request, num_tokens, tables)

    async def run_until(self, is_done):
        deadline = time.monotonic() + 60
        while not await asyncio.to_thread(is_done):
            assert time.monotonic() < deadline
            await self.step()
            await asyncio.sleep(0.001)

    async def settle(self):
        await self.run_until(lambda: not self.scheduler.is_busy)

    async def add(self, request, num_cached=0):
        """Return how many further tokens of a new request are stored."""
        self.requests[request.request_id] = request
        self.scheduler.add_request(request, "")
        await self.run_until(lambda: self.scheduler.count_stored(request, num_cached) is not None)
        return self.scheduler.count_stored(request, num_cached)

    async def read(self, request, num_tokens, tables):
        """Return whether all ranks have loaded the tokens."""
        self.scheduler.read(request, num_tokens, tables)
        await self.run_until(lambda: len(self.loads.get(request.request_id, ())) == len(self.workers))
        return all(self.loads.pop(request.request_id))

    def finish(self, request, tables=()):
        """End a request. With ``tables``, it has succeeded."""
        del self.requests[request.request_id]
        self.scheduler.finish_request(request, tables, "" if tables else None)

    async def compute(self, tokens, tables, *, prefill_seconds=0, **fields):
        """Store a prompt whose KV is in ``tables``, and return how many tokens were stored before.

        The sidecar times the prefill, and later reads from a peer only if that is faster.
        """
        stored = await self.add(request := make_request(tokens, **fields))
        await asyncio.sleep(prefill_seconds)
        await self.step(request, request.num_tokens, tables)
        self.finish(request)
        await self.settle()
        return stored

    async def load(self, tokens, tables, num_cached=0, **fields):
        """Read what is stored of a prompt into ``tables``, and return the number of tokens."""
        if stored := await self.add(request := make_request(tokens, **fields), num_cached):
            assert await self.read(request, stored, tables)
        self.finish(request)
        await self.settle()
        return stored

    def _step(self, request, num_tokens, tables):
        step = SimpleNamespace(
            num_scheduled_tokens={request.request_id: num_tokens} if request else {},
            kv_connector_block_state=SimpleNamespace(get_block_ids=lambda _: tables),
            preempted_req_ids=(),
        )
        plan = self.scheduler.build_plan(step, self.requests)
        report = StoreReport()
        for worker in self.workers:
            worker.begin(plan)
            worker.end(plan)
            fetched = worker.take_fetched()
            for name in fetched.requests:
                self.loads.setdefault(name, []).append(name not in fetched.lost)
            report += worker.take_report()
        if request:
            request.num_computed_tokens += num_tokens
        self.scheduler.apply(report)
        accesses = [worker.pool.access for worker in self.workers]
        self.scheduler.update_ranks(
            {n: replace(each, socket_id=()) if each and self._is_remote else each for n, each in enumerate(accesses)}
        )
