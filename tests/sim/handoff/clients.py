"""An engine that hands off through ``Client``'s ``PagedCache``, as SGLang does."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest import mock

import numpy as np

from kvferry.errors import KvferryError
from kvferry.workers.client import BlocksHeldError
from kvferry.workers.client.handoff.paged_cache import PagedCache
from kvferry.workers.client.sidecar import jobs as jobs_module
from kvferry.workers.handoff.routes import Routes
from tests.sim.handoff.plan import NUM_LAYERS
from tests.sim.handoff.ranks import Rank
from tests.sim.handoff.scheduler import BlockPool
from tests.sim.loop import Process


class ClientEngine:
    """One life of an engine, whose ranks work independently. It takes the same requests as a vLLM instance."""

    def __init__(self, world, spec):
        self.spec = spec
        self.process = Process(spec.name, world.loop)
        self.version = world.version
        self.ranks = []
        self.requests = {}  # with their hand-offs
        self._world = world
        self._random = world.make_random(f"engine {spec.name} {len(world.loop.processes)}")
        self._pools = [BlockPool(world.plan.make_layout(spec, 0).blocks, self._random) for _ in range(spec.tp_size)]
        self.process.at_end(lambda: [request.finish(False) for request in self.requests])
        self.process.start(self._start())

    def submit(self, request):
        self.requests[request] = []
        self.process.start(self._serve(request))

    def abort(self, request):
        request.is_aborted = True
        for handoff in self.requests.get(request, ()):
            self._world.control.later(self.process, handoff.abort)

    def list_leaks(self):
        return [f"{self.spec.name} has requests"] * bool(self.requests) + [x for rank in self.ranks for x in rank.list_leaks()]

    async def _start(self):
        with mock.patch.object(jobs_module, "_start_loop", return_value=self._world.loop):
            context = SimpleNamespace(jobs=jobs_module.Jobs(self._world.load_seconds))
        self._caches = []
        tensors = SimpleNamespace(check_blocks=lambda blocks, **_: np.array(blocks, np.int64))
        for number, pool in enumerate(self._pools):
            rank = Rank(self._world, self.spec, number, pool.counts.__contains__, lambda n=number: self._relocate(n))
            session = SimpleNamespace(**vars(rank), context=context, handoffs=set())
            self.ranks.append(rank)
            self._caches.append(PagedCache(session, tensors, lambda: str(self.version)))

    def _relocate(self, number):
        self._world.loop.call_soon(self.ranks[number].relocate)

    async def _serve(self, request):
        outcomes = await asyncio.gather(*(self._serve_rank(request, number) for number in range(len(self.ranks))))
        del self.requests[request]
        request.finish(all(outcomes))

    async def _serve_rank(self, request, number):
        rank = self.ranks[number]
        pool = self._pools[number]
        blocks = pool.allocate(rank.layout.blocks_for(request.num_prompt_tokens))
        try:
            await (self._receive if request.source else self._send)(request, number, blocks)
        except KvferryError as error:
            self._world.note_error(error)
            return False
        finally:
            rank.loading.pop(request.request_id, None)
            pool.free_blocks(blocks)
            rank.reuse(blocks)
        return True

    async def _send(self, request, number, blocks):
        rank = self.ranks[number]
        size = self.spec.block_tokens
        content = request.prompt << 8 | self.version
        routes = Routes(rank.layout.total_heads, self.spec.tp_size, request.peer.tp_size)
        if not (num_receivers := routes.count_receivers(number)):
            return
        handoff = self._track(request, self._caches[number].send(request.name, len(blocks), num_receivers=num_receivers))
        width = max(1, self.spec.step_tokens // size)
        is_layerwise = self._random.random() < 0.5
        for first in range(0, len(blocks), width):
            chunk = blocks[first : first + width]
            tokens = range(first * size, (first + len(chunk)) * size)
            for layer in range(NUM_LAYERS) if is_layerwise else [None]:
                layers = slice(None) if layer is None else slice(layer, layer + 1)
                rank.copier.launch(self.spec.step_seconds / NUM_LAYERS, rank.write, blocks, content, tokens, layers)
                handoff.write(chunk, layer, metadata=request.name.encode())
            await asyncio.sleep(self.spec.step_seconds)
        await handoff

    async def _receive(self, request, number, blocks):
        rank = self.ranks[number]
        cache = self._caches[number]
        peer = request.peer
        content = request.prompt << 8 | self.version
        routes = Routes(rank.layout.total_heads, peer.tp_size, self.spec.tp_size)
        sources = [f"{peer.name}:1/{source}/{peer.num_slots // 4}" for source in routes.list_sources(number)]
        if request.num_cached >= request.num_prompt_tokens:
            await cache.decline(request.name, sources)
            return
        rank.loading[request.request_id] = blocks
        handoff = self._track(request, cache.receive(request.name, blocks, sources))
        try:
            self._world.check_reports(self.spec, await handoff)
        except BlocksHeldError:
            request.finish(False)
            rank.loading[handoff] = rank.loading.pop(request.request_id)
            try:
                await asyncio.wrap_future(handoff.future)
            finally:
                del rank.loading[handoff]
        rank.require_kv(request.request_id, blocks, content, range(request.num_prompt_tokens))
        assert handoff.metadata == request.name.encode()

    def _track(self, request, handoff):
        self.requests[request].append(handoff)
        if request.is_aborted:
            handoff.abort()
        return handoff
