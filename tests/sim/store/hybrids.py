"""The hybrid scenario: a conversation with windows and recurrent states moves between sidecars that share only a bucket.

Each turn must hit all of the turn before it, unless objects were lost. An eviction or an erase must leave nothing in the bucket.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from itertools import pairwise

import numpy as np

from kvferry.common.protocol.extra_keys import ExtraKeys
from kvferry.control import EvictPrompt, Lease, Seal
from kvferry.keys import Fingerprint
from kvferry.kvstore.disk.records import tenant_of
from kvferry.kvstore.order.floors import Scope
from kvferry.kvstore.order.messages import Erase
from kvferry.proto.codec import api, rpc
from kvferry.workers.vllm.groups import Group, Groups
from kvferry.workers.vllm.store.chains import Chains
from tests.sim.store.hosts import Host, Tenant
from tests.sim.store.oracle import fill_blocks
from tests.sim.store.plan import BLOCK_BYTES, draw_plan
from tests.sim.store.run import Run

_UPLOAD_SECONDS = 3.0
_GROWTH_SECONDS = 6.0  # Before that, a new store may have too few blocks to restore a prompt.
_ERASE_SECONDS = 10.0
_TENANT = "a"


def draw_hybrid_plan(seed):
    """Disks and peers are left out, because their hits would hide a miss in the bucket."""
    features = frozenset({"objects"})
    return replace(draw_plan(seed), pool="own", num_drives=1, pool_blocks=1024, drive_blocks=0, features=features, faults=())


def _fill(keys):
    return fill_blocks([int.from_bytes(key[:6]) for key in keys])


class _Pool:
    """Makes an engine's calls to a store pool. The content of a block follows from its key."""

    def __init__(self, tenant, violate):
        self._session = tenant.client._store
        self._attachment = self._session.attachment
        self._blocks = self._attachment.arena.array.reshape(-1, BLOCK_BYTES)
        self._violate = violate

    async def put(self, keys, after=None):
        with self._session.hold(self._attachment, keys) as hold:
            first = await hold.reserve()
            if first < len(keys):
                self._blocks[list(hold.blocks[first:])] = _fill(keys[first:])
                await hold._ask(api.SEAL, Seal(hold._owner, hold.blocks[first:], keys[first:], after))

    async def get(self, keys, after=None):
        with self._session.hold(self._attachment, keys) as hold:
            slots = await hold._ask(api.LEASE, Lease(hold._owner, keys, _TENANT, after=after))
            if slots and not np.array_equal(self._blocks[list(slots)], _fill(keys[: len(slots)])):
                self._violate("wrong bytes: a hit has other blocks")
        return len(slots)


class _Vllm:
    """Stores a prompt as one chain, and the tails of its last one or two boundaries together."""

    trait = "windows (0)"

    def __init__(self, random):
        self._random = random
        kinds = [
            Group(1, window=random.randint(2, 20)),
            Group(1, window=3),
            Group(1, chunk=16),
            Group(1, window=2, is_state=True),
        ]
        groups = [Group(1)] * random.randint(1, 2) + random.choices(kinds, k=random.randint(1, 4))
        self._chains = Chains(Groups.of(groups))

    def list_main_keys(self, pages):
        return self._chains.derive_chain_keys(pages)

    async def write(self, pool, pages, _):
        boundaries = self._random.choice(([len(pages)], [len(pages) - 1, len(pages)]))
        tail = self._chains.derive_keys(pages, self._chains.list_tail(boundaries))
        puts = [partial(pool.put, self.list_main_keys(pages)), partial(pool.put, tail, pages[-1])]
        for put in self._random.sample(puts, 2):
            await put()
            await asyncio.sleep(self._random.choice((0, 1)))

    async def read(self, pool, pages):
        hit = await pool.get(self.list_main_keys(pages)) // self._chains.blocks_per_unit
        tail = self._chains.derive_keys(pages, self._chains.list_tail([hit]))
        return hit if hit and await pool.get(tail, after=pages[hit - 1]) == len(tail) else 0


class _Sglang:
    """Stores the new pages of a prompt in unrelated batches. A state is a window of one page, and an indexer one of all pages."""

    trait = "HiCache page_first"

    def __init__(self, random):
        self._random = random
        self._window = random.choice((1, 1, random.randint(2, 20), random.randint(2, 20), 1000))
        self._extra = ExtraKeys("extra", random.randint(1, 20 if self._window == 1 else 3))

    def list_main_keys(self, pages):
        return pages

    async def write(self, pool, pages, hit):
        cuts = self._random.choices(range(hit, len(pages) + 1), k=2)
        for start, end in pairwise(sorted({hit, *cuts, len(pages)})):
            await pool.put(pages[start:end])
            if in_window := pages[max(start, len(pages) - self._window) : end]:
                await pool.put(self._extra.derive(in_window))

    async def read(self, pool, pages):
        hit = await pool.get(pages)
        window = self._extra.derive(pages[max(0, hit - self._window) : hit])
        return hit if hit and await pool.get(window) == len(window) else 0


class HybridWorld(Run):
    async def _play(self):
        random = self.random
        bucket = self.machine.bucket
        self._engine = random.choice((_Vllm, _Sglang))(random)
        self._tenants = []
        await self._add_host()
        pages = ()
        for _ in range(random.randint(1, 4)):
            min_hit = len(pages)
            pages += tuple(random.randbytes(16) for _ in range(random.randint(1, 20)))
            tenant = await self._add_host() if random.random() < 0.5 else random.choice(self._tenants)
            await self._play_turn(tenant, pages, min_hit)
        await self._play_turn(await self._add_host(), pages, len(pages))
        lose_objects = random.choice((None, None, None, None, bucket.damage, bucket.expire_oldest))
        if lose_objects:
            self.log(f"the bucket's fault is {lose_objects.__name__}")
            lose_objects()
            await self._play_turn(await self._add_host(), pages, 0)
        # An eviction cannot find the runs of a tail behind one that is lost.
        await (self._erase() if lose_objects or random.random() < 0.5 else self._evict(pages))
        if left := bucket.objects.keys() - bucket.damaged - {"erasures"}:
            self.violate(f"erased bytes: the bucket still has {sorted(left)}")
        self.check_pools()

    async def _add_host(self):
        host = Host(f"host{len(self._tenants)}", self.plan, self.loop, self.machine, self.violate)
        host.start()
        model = Fingerprint("m", "", f"uint8, {self._engine.trait}")
        tenant = Tenant(host, self.plan, self.loop, _TENANT, model, 0, is_released=False)
        self._tenants.append(tenant)
        if not await self.attach([tenant], 20):
            self.violate("stuck: a client cannot attach")
        await asyncio.sleep(_GROWTH_SECONDS)
        return tenant

    async def _play_turn(self, tenant, pages, min_hit):
        async def serve(*_):
            pool = _Pool(tenant, self.violate)
            hit = await self._engine.read(pool, pages)
            self.log(f"{hit} of {len(pages)} pages hit")
            if hit < min_hit:
                self.violate(f"needless miss: the bucket should have {min_hit} pages, but {hit} hit")
            await self._engine.write(pool, pages, hit)

        await self.run_calls([(tenant, serve, None)], 0)
        await asyncio.sleep(_UPLOAD_SECONDS)

    async def _evict(self, pages):
        num_blocks = sum(len(data) // BLOCK_BYTES for data in self.machine.bucket.objects.values())
        request = EvictPrompt(object_keys=self._engine.list_main_keys(pages))
        async with rpc.connect("host0:control#store0") as channel:
            num_evicted = await rpc.call(channel, api.EVICT_PROMPT, request, 20.0, "sidecar")
        if num_evicted != num_blocks:
            self.violate(f"wrong count: an eviction of {num_blocks} blocks reports {num_evicted}")

    async def _erase(self):
        scope = self.random.choice((Scope(), Scope(tenant_of(_TENANT))))
        async with rpc.connect("host0:control") as channel:
            await rpc.call(channel, api.ERASE, Erase(scope), 20.0, "sidecar")
        await asyncio.sleep(_ERASE_SECONDS)
