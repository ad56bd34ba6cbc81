"""The calls that clients make, each checked against the oracle."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from itertools import count

import numpy as np

from kvferry.control import PinPrompt
from kvferry.errors import (
    CancelledByCallerError,
    ConfigError,
    DeadlineExceededError,
    KvferryError,
    OverloadedError,
    PeerUnavailableError,
)
from kvferry.proto.codec import api, rpc
from kvferry.types import Pin
from kvferry.workers.client.sidecar.jobs import Job
from tests.sim.store.batches import Batches
from tests.sim.store.oracle import VALUE_HEADER_BYTES, Chain, Value, Version, fill_blocks
from tests.sim.store.plan import BLOCK_BYTES

# A sidecar refuses to open a pool with a ConfigError if all of its drives have failed.
FAULT_ERRORS = (ConfigError, PeerUnavailableError, DeadlineExceededError, OverloadedError, CancelledByCallerError)


@dataclass
class Part:
    """A rank's bytes of each block of a chain. With ``aborts``, the rank copies half of them and then gives up."""

    chain: Chain
    number: int
    num_parts: int
    aborts: bool = False
    is_acknowledged: bool = False
    events = ()

    def copy(self, blocks, pool, slots, *, to_pool):
        start, end = (BLOCK_BYTES * each // self.num_parts for each in (self.number, self.number + 1))
        span = slice(start, (start + end) // 2 if self.aborts else end)
        pool.view(np.uint8).reshape(len(pool), -1)[slots, span] = fill_blocks(self.chain.tags)[blocks, span]
        if self.aborts:
            raise CancelledByCallerError("the rank aborts")


class Calls:
    """Creates the chains and values of a run, and puts and gets them. A get returns its number of blocks, or None on an error."""

    def __init__(self, world):
        self._world = world
        self._random = world.random
        self._batches = Batches(world)
        self._tags = count(1)
        self.pinned_tags = set()

    @property
    def num_blocks(self):
        """An upper bound on the number of distinct blocks that were put."""
        return next(self._tags)

    def make_chain(self, tenant, model, length, others=()):
        related = [each.tags for each in others if isinstance(each, Chain) and (each.tenant, each.model) == (tenant, model)]
        tags = self._random.choice(related)[: self._random.randrange(length)] if related and self._random.random() < 0.4 else []
        return Chain(tenant, model, tags + [next(self._tags) for _ in range(length - len(tags))])

    async def put(self, tenant, item):
        await (self._put_value if isinstance(item, Value) else self._put_chain)(tenant, item)

    async def get(self, tenant, item):
        return await (self._get_value if isinstance(item, Value) else self._get_chain)(tenant, item)

    async def put_part(self, tenant, part):
        """Write a part as ``PartClient`` does. The caller accounts for the whole chain in the oracle."""
        client = tenant.client
        tags = part.chain.tags
        keys = client._key_space.hash_names([str(tag) for tag in tags])
        work = partial(client._store.put, keys, part, np.arange(len(tags)), part=part.number, num_parts=part.num_parts)
        what = f"put part {part.number} of {part.num_parts} of {part.chain}"
        part.is_acknowledged = await self._call(what, Job(client._jobs, "put_blocks", work, None)) is not None

    async def delete(self, tenant, value):
        version = Version([], None, self._world.loop.time())
        value.versions.append(version)
        if await self._call(f"delete {value}", self._batches.call(tenant.client.delete_values, value.name)) is not None:
            value.record(version, version.started_at, self._world.loop.time())

    async def pin(self, tenant, chain):
        """Pin, unpin or evict a chain, as an operator does. The sidecar may refuse."""
        await self._change(tenant, chain, self._random.choice((Pin.SOFT, Pin.HARD, None, "evict")))

    async def evict(self, tenant, chain):
        await self._change(tenant, chain, "evict")

    async def _change(self, tenant, chain, pin):
        key = tenant.client._key_space.hash_names([str(tag) for tag in chain.tags])[-1].hex()
        self.pinned_tags.update(chain.tags)
        if pin == "evict":
            tenant.host.memory.forget()
        method, request = (api.EVICT_PROMPT, key) if pin == "evict" else (api.PIN_PROMPT, PinPrompt(key, pin))
        async with rpc.connect(f"{tenant.host.name}:control#store0") as channel:
            try:
                await rpc.call(channel, method, request, 10.0, "sidecar")
            except KvferryError as error:
                self._world.log(f"{method.method} of {chain}: {error}")

    async def _put_chain(self, tenant, chain):
        memory = tenant.host.memory
        cache = as_cache(fill_blocks(chain.tags))
        memory.begin(chain.tags, writes=True)
        putting = tenant.client.put_blocks([str(tag) for tag in chain.tags], cache, **self._draw_options())
        if await self._call(f"put {chain}", putting) is not None:
            memory.end_write(chain.tags)

    async def _get_chain(self, tenant, chain):
        memory = tenant.host.memory
        out = np.zeros((len(chain.tags), BLOCK_BYTES), np.uint8)
        memory.begin(chain.tags, writes=False)
        num_present = memory.count_present(chain.tags)
        getting = tenant.client.get_blocks([str(tag) for tag in chain.tags], as_cache(out), **self._draw_options())
        num_hits = await self._call(f"get {chain}", getting)
        is_right = (out == fill_blocks(chain.tags)).all(axis=1)
        if not is_right[: num_hits or 0].all():
            self._world.violate(f"wrong bytes: a hit on {chain} has the blocks {_list_tags(out[:num_hits])}, not {chain.tags}")
        elif out[~is_right].any():
            self._world.violate(f"foreign bytes: a get of {chain} left the blocks {_list_tags(out)} in the caller's cache")
        elif num_hits is not None and num_hits < min(num_present, memory.count_present(chain.tags)) and self._world.is_calm:
            self._world.violate(f"needless miss: {chain} has {num_present} blocks in memory, but {num_hits} hit")
        return num_hits

    async def _put_value(self, tenant, value):
        world = self._world
        memory = tenant.host.memory
        tags = [next(self._tags) for _ in range(self._random.choice((1, 1, 2, 3, 5)))]
        data = fill_blocks(tags).tobytes()[VALUE_HEADER_BYTES : -self._random.randrange(1, BLOCK_BYTES // 2)]
        version = Version(tags, data, world.loop.time())
        value.versions.append(version)
        memory.begin(tags, writes=True)
        putting = self._batches.call(tenant.client.put_values, value.name, data, **self._draw_options())
        if await self._call(f"put {value} as {tags[0]}", putting) is None:
            return
        value.record(version, version.started_at, world.loop.time())
        memory.end_write(tags)

    async def _get_value(self, tenant, value):
        world = self._world
        memory = tenant.host.memory
        started_at = self._world.loop.time()
        memory.begin([tag for version in value.versions for tag in version.tags], writes=False)
        settled = value.find_settled()
        getting = self._batches.call(tenant.client.get_values, value.name, **self._draw_options())
        if (found := await self._call(f"get {value}", getting)) is None:
            return None
        if found[0] is not None:
            if problem := value.check_hit(found[0], started_at, world.loop.time()):
                world.violate(problem)
            return -(-(VALUE_HEADER_BYTES + len(found[0])) // BLOCK_BYTES)
        if world.is_calm and settled and settled is value.find_settled() and memory.count_present(settled.tags):
            world.violate(f"needless miss: {value} is in memory")
        return 0

    async def _call(self, what, call):
        """Return the result of a call, with True for None, or return None after an error."""
        world = self._world
        world.log(what)
        try:
            result = await call
        except KvferryError as error:
            world.log(f"{what}: {error!r}")
            is_expected = isinstance(error, FAULT_ERRORS) or "not all of its parts were written" in str(error)
            if (world.is_calm and not world.has_quarantine) or not is_expected:
                world.violate(f"needless error: {what}: {type(error).__name__}: {error}")
            return None
        shown = [len(each) if isinstance(each, bytes) else each for each in result] if isinstance(result, list) else result
        world.log(f"{what}: {shown}")
        return True if result is None else result

    def _draw_options(self):
        return {"retention_seconds": 30.0} if "retention" in self._world.plan.features and self._random.random() < 0.3 else {}


def as_cache(blocks):
    return blocks.reshape(1, 1, len(blocks), 1, 1, BLOCK_BYTES)


def _list_tags(blocks):
    return (blocks.view(np.uint64)[:, -1] >> np.uint64(16)).tolist()
