"""The processes of a fleet: sidecars whose settings change when they restart, and the clients of their pools."""

from __future__ import annotations

import asyncio
import math
from dataclasses import replace
from typing import NamedTuple

import numpy as np

import kvferry
from kvferry.errors import PeerUnavailableError
from kvferry.workers.mooncake.client import MooncakeClient
from kvferry.workers.mooncake.store import MooncakeDistributedStore
from tests.sim.store.batches import Batches
from tests.sim.store.hosts import TIMEOUT_SECONDS, Host
from tests.sim.store.plan import BLOCK_BYTES
from tests.sim.store.threads import FreezingProcess

_MAX_POOLS = 2
_OBJECT_NOT_FOUND = -704


class Place(NamedTuple):
    """A store pool with one format, over all lives of its sidecar."""

    host: str
    pool: int
    model: str

    def __str__(self):
        return f"{self.host}.{self.pool}"


class FleetHost(Host):
    """A host with a drive for each local rank.

    Attributes:
        is_disturbed: A fault may stop its processes or cut it off.
        is_disk_suspect: A drive was damaged during this life of the sidecar, which may not have noticed.
    """

    def __init__(self, name, settings, world):
        super().__init__(name, settings, world.loop, world.machine, world.violate)
        self.is_disturbed = False
        self.is_disk_suspect = False
        self.killed_at = math.inf
        self._num_starts = 0
        if self.drives:
            names = [name, *(f"{name}/rank{rank}" for rank in range(1, _MAX_POOLS * settings.num_drives))]
            self.drives = [world.machine.files.get_drive(each) for each in names]

    @property
    def settings(self):
        return self._plan

    def start_with(self, settings):
        self._plan = settings
        self._num_starts += 1
        self.killed_at = math.inf
        self.start()
        self.process.skew_seconds = settings.skew_seconds

    def crash(self):
        self.killed_at = self._loop.time()
        self.process.kill()

    def list_places(self):
        return sorted({each.place for each in self.clients}) if self.is_up else []

    def list_drives(self, place):
        first = place.pool * self.settings.num_drives
        return self.drives[first : first + self.settings.num_drives]

    def _configure(self):
        # The pods of a Deployment get new names, and may find the files of an earlier pod on their host.
        node = f"{self.name}-{self._num_starts}" if "new_names" in self.settings.features else self.name
        return replace(super()._configure(), node=node, disk_dir=self.drives[0].path if self.drives else None)


class FleetClient:
    """A process with one client. For a pool of values, the model "n" stands for a larger ``value_block_bytes``."""

    put_kind = "put"

    def __init__(self, world, host, place, tenant):
        self.host = host
        self.place = place
        self.tenant = tenant
        self.calls = []
        self._batches = Batches(world)
        self.process = FreezingProcess(f"{tenant}@{place}", world.loop)
        self.process.skew_seconds = host.settings.skew_seconds
        options = {"namespace": tenant, "timeout": TIMEOUT_SECONDS, "replace": True, "local_rank": place.pool}
        spec = None
        if world.plan.has_chains:
            tp_size = host.settings.num_drives
            tp_rank = world.random.randrange(tp_size)
            shape = {"layers": 1, "heads": 1, "head_dim": BLOCK_BYTES, "dtype": "uint8", "block_tokens": 1, "latent": True}
            spec = kvferry.KVSpec(place.model, **shape, tp_rank=tp_rank, tp_size=tp_size)
            options.update(local_rank=place.pool * tp_size + tp_rank, ranks_per_sidecar=tp_size)
        else:
            options["value_block_bytes"] = BLOCK_BYTES if place.model == "m" else 2 * BLOCK_BYTES
        self.client = self._connect(spec, host.socket_dir, options)

    def owns(self, item):
        return (item.tenant, item.model) == (self.tenant, self.place.model)

    async def put(self, key, data):
        await self._batches.call(self._put_values, key, data)

    async def get(self, key):
        """Return a list with the value or None."""
        return await self._batches.call(self.client._get_values, key, retention=0.0, timeout=None)

    async def delete(self, key):
        await self._batches.call(self.client.delete_values, key)

    async def close(self):
        await asyncio.wrap_future(self.client._close())

    async def _put_values(self, keys, values):
        await self.client.put_values(keys, values)

    def _connect(self, spec, address, options):
        return kvferry.AsyncClient(spec, address, **options)


class MooncakeProgram(FleetClient):
    """Calls Mooncake's blocking API on simulated threads. It reads through the client, because ``get`` hides errors."""

    put_kind = "add"

    def __init__(self, world, *arguments):
        super().__init__(world, *arguments)
        self._looks_up_first = world.plan.seed % 13 < 6

    async def get(self, key):
        return await self._batches.call(self._get_values, key)

    async def delete(self, key):
        code = await asyncio.to_thread(self._store.remove, key, force=True)
        if code not in (0, _OBJECT_NOT_FOUND):
            raise PeerUnavailableError(f"remove returned {code}")

    async def remove_all(self):
        await asyncio.to_thread(self._store.remove_all, force=True)  # A second put leases its key.

    async def _get_values(self, keys):
        """In some runs, look the values up first, as engines do. A value that the lookup misses then counts as a miss."""
        sizes = await asyncio.to_thread(self.client.find, keys) if self._looks_up_first else [True] * len(keys)
        values = await asyncio.to_thread(self.client.read_batch, keys)
        return [size and value for size, value in zip(sizes, values, strict=True)]

    async def _put_values(self, keys, values):
        store = self._store
        parts = [np.array_split(np.frombuffer(value, np.uint8), 3) for value in values]
        codes = await asyncio.to_thread(store._call_batch, keys, lambda client: store._add(client, keys, parts))
        if any(codes):
            raise PeerUnavailableError(f"put returned {codes}")

    def _connect(self, _, address, options):
        self._store = MooncakeDistributedStore()
        self._store._client = MooncakeClient(str(address), "default", **options)
        return self._store._client
