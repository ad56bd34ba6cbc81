"""An engine's ranks: their memory, their sessions with the sidecar, and who may access their blocks and slots."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import numpy as np

from kvferry.control import OpenRank
from kvferry.errors import KvferryError
from kvferry.keys import Fingerprint
from kvferry.node import WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.transfer.exchange.messages import PageState
from kvferry.types import DevicePath, Role
from kvferry.workers.device.pages import choose_pool_layout, view_pages
from kvferry.workers.device.slots import Purpose, SlotTable
from kvferry.workers.handoff.direct.paths import DirectPaths
from kvferry.workers.handoff.engine import HandoffEngine
from kvferry.workers.handoff.memory import ArenaMemory, StagedMemory
from kvferry.workers.session.tasks import Tasks
from kvferry.workers.vllm.sidecar.runtime import SidecarConnection
from tests.sim.data_net import Violation
from tests.sim.handoff.device import POISON, Copier, compute_kv, view_cells
from tests.sim.handoff.direct import DirectMemory
from tests.sim.handoff.plan import Direct

_FINGERPRINT = Fingerprint("cells", "1", "float16")
_RETRY_SECONDS = 0.3


class _CheckedSlots(SlotTable):
    """Remembers what each slot is leased for, and checks the quotas."""

    def __init__(self, num_slots):
        super().__init__(num_slots)
        self.purposes = {}

    def release(self, lease):
        for slot in lease.slots:
            del self.purposes[slot]
        return super().release(lease)

    def _grant(self):
        granted = super()._grant()
        self.purposes.update({slot: lease.purpose for lease in granted for slot in lease.slots})
        if len(self.purposes) + self.num_free != self.num_slots:
            raise Violation("a slot is leased twice")
        if sum(purpose is not Purpose.SEND for purpose in self.purposes.values()) > self.num_slots - self.max_lease:
            raise Violation("receives and prefetches leave no room for a send")
        return granted


class Rank:
    """One rank, which also stands in for the vLLM adapter's ``Runtime``.

    Attributes:
        loading: The blocks of each load that it has not reported yet, and of each that it holds.
        in_use: How many queued kernels of other requests use each block.
        abandoned: The blocks of prefills that ended before their last step. Reading them completes no load.
        is_kept: Returns whether the engine has a reference on a block.
    """

    def __init__(self, world, spec, number, is_kept, on_change):
        self.name = f"{spec.name}.{number}"
        self.info = OpenRank("vllm", number, number, spec.tp_size, False, spec.pp_size)
        self.layout = layout = world.plan.make_layout(spec, number)
        self.loop = world.loop
        self.tasks = Tasks(world.loop)
        self.copier = Copier(world, self)
        self.loading = {}
        self.in_use = Counter()
        self.abandoned = set()
        self.is_kept = is_kept
        self.load_seconds = world.load_seconds
        self.is_staged = bool(spec.num_slots)
        self.world = world
        self.spec = spec
        self._on_change = on_change
        self._arena = None
        self.cache = np.zeros(layout.pool_bytes, np.uint8)
        self.cells = view_cells(self.cache, layout)
        self.memory = ArenaMemory()
        if self.is_staged:
            layout = choose_pool_layout(layout, spec.num_slots, is_exported=spec.direct is not Direct.OFF)
            self.memory = StagedMemory(self.copier, view_pages(self.cache, self.layout), layout)
            self.memory.slots = _CheckedSlots(spec.num_slots)
            is_decoding = any(world.plan.engines[decode].name == spec.name for _, decode in world.plan.pairs)
            self.memory.slots.expects_receives = is_decoding or world.plan.seed % 3 == 0
            self.memory.max_blocks = min(self.memory.max_blocks, spec.segment_blocks or spec.num_slots)
        self.worker = WorkerInfo(Role.BOTH, "", "cells", "/nowhere", 64, layout, _FINGERPRINT)
        self.direct_pages = view_pages(self.cache, self.layout)
        self.direct = None if spec.device_path is DevicePath.STAGED else self._open_direct_paths()
        self.direct_memory = self.direct and DirectMemory(self, self.direct.caches.get(0))
        self.engine = HandoffEngine(self.memory, layout, self.tasks, direct=self.direct)
        self.endpoint = SimpleNamespace(call=self._call)
        self.connection = SidecarConnection(self.engine, lambda each: self.engine.connect(each, Path(self.name)))
        self.tasks.spawn(self._stay_attached())

    def get_health(self, path):
        return self.spec.get_health(path, self.info.rank)

    def has_sidecar(self):
        return self.connection.attachment is not None and not self.connection.is_lost

    def _call(self, address, method, request, seconds):
        return rpc.call(rpc.connect(address), method, request, seconds, address)

    def relocate(self):
        """Move the cache or the staging pool to the live session's arena, or out of a lost one."""
        if (attachment := self.connection.select_session()) is self.connection.attachment:
            return
        self._arena = attachment and attachment.arena.array
        if self.is_staged:
            self.memory.use(self._arena)
            self.memory.in_place = PageState.ON_DEVICE if attachment and self.spec.direct is not Direct.OFF else None
            if self.direct is not None:
                self.direct.attach(Path(self.name), attachment.attached.attachment) if attachment else self.direct.detach()
        else:
            cache = self._arena[: len(self.cache)] if attachment else np.empty_like(self.cache)
            cache[:] = self.cache
            self.cache, self.cells = cache, view_cells(cache, self.layout)
        self.connection.use(attachment)

    def write(self, table, content, tokens, layers=slice(None)):
        blocks, rows = self._locate(table, tokens)
        self.cells[blocks, rows, layers] = compute_kv(self.layout, content, tokens)[:, layers]

    def reuse(self, blocks):
        """Overwrite freed blocks, as another request would."""
        self.in_use.update(blocks)
        self.copier.launch(self.spec.reuse_seconds, self._poison, blocks) if self.is_staged else self._poison(blocks)

    def require_kv(self, name, table, content, tokens):
        if not np.array_equal(self.cells[self._locate(table, tokens)], compute_kv(self.layout, content, tokens)):
            Violation(f"{name} succeeded on {self.name} with wrong KV")

    def require_access(self, arena, blocks, *, is_write):
        """Check a transfer's access. An arena may be read after a withdrawal, which only must not be confirmed."""
        is_direct = arena is self.cache and self.is_staged and self.has_sidecar()
        if not (is_direct or arena is self._arena) or self is not self.world.engines[self.spec.name].ranks[self.info.rank]:
            return
        if self.is_staged and not is_direct:
            self.require_slots(blocks, "a transfer", is_receive=is_write)
        elif is_write or is_direct:
            self.require_blocks(blocks, "a transfer", is_write=is_write)

    def require_blocks(self, blocks, actor, *, is_write, slots=()):
        if is_write and not set(blocks) <= {block for each in self.loading.values() for block in each}:
            Violation(f"{actor} writes blocks of {self.name} whose load has ended")
        is_prefetch = any(self.memory.slots.purposes.get(slot) is Purpose.PREFETCH for slot in slots)  # Its chunk is held.
        if not all(map(self.is_kept, blocks if is_write or is_prefetch else set(blocks) - self.abandoned)):
            Violation(f"{actor} accesses free blocks of {self.name}")

    def require_slots(self, slots, actor, *, is_receive):
        purposes = [self.memory.slots.purposes.get(slot) for slot in slots]
        if any(purpose is None or (purpose is Purpose.RECEIVE) != is_receive for purpose in purposes):
            Violation(f"{actor} accesses slots of {self.name} that are not leased for it")

    def list_leaks(self):
        sender = self.engine.sender
        direct = self.direct and self.engine.receiver._transfers
        receiver = self.engine.receiver._staged if direct else self.engine.receiver
        found = {
            "offers": sender.offers,
            "loads": self.loading or receiver._loads or receiver._fills or receiver._watches,
            "direct loads": direct and (direct._attempts or direct._fills),
            "exposed blocks": direct and (direct.choosers[0]._num_exposed or direct.choosers[0]._held),
            "slots": self.is_staged and (self.memory.slots.purposes or self.memory.slots._waiting),
        }
        return [f"{self.name} has {what}" for what, left in found.items() if left]

    def _open_direct_paths(self):
        self.copier.is_starting = True
        paths = DirectPaths(self.spec.device_path, self.copier, self.direct_pages, self.layout)
        self.copier.is_starting = False
        return paths

    def _poison(self, blocks):
        self.in_use.subtract(blocks)
        self.cells[blocks] = POISON

    def _locate(self, table, tokens):
        indices, rows = np.divmod(np.asarray(tokens, np.int64), self.layout.block_tokens)
        return np.asarray(table)[indices], rows

    async def _stay_attached(self):
        while True:
            await asyncio.wait([self.tasks.spawn(self._attach())])
            await self.connection.on_lost(None)
            self._on_change()
            await asyncio.sleep(_RETRY_SECONDS)

    async def _attach(self):
        channel = rpc.connect(f"unix:{self.name}")
        sidecar = self.world.sidecars[self.spec.name]
        with suppress(KvferryError):
            async for attached in rpc.stream(channel, api.ATTACH, self.worker, None, "the sidecar"):
                if sidecar.pools[self.info.rank].address != attached.address:
                    break
                arena = SimpleNamespace(array=sidecar.arenas[self.info.rank], close=lambda: None)
                await self.connection.on_attached(SimpleNamespace(attached=attached, channel=channel, arena=arena))
                self._on_change()
        await channel.close()
