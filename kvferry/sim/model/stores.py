"""The instances' KV stores, after the connector and the sidecar.

A request is looked up when it reaches its engine. The store leases its prefix, and reads a longer one from a peer while the
request queues. Requests for the same blocks share that read. Unlike a real store, this one leases no room for the rest.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator
from typing import Any

from simpy import Environment, Event

from kvferry.common.protocol.restores import PEER_READ_SECONDS
from kvferry.sim.model.cache import Allocation, KvCache
from kvferry.sim.model.engine import Job
from kvferry.sim.model.fabric import Fabric
from kvferry.sim.model.spec import ClusterSpec

# These follow the sidecar's rule for peer reads: the weight of a new timing, and the decay of a skipped peer's.
_WEIGHT = 0.25
_DECAY = 0.98


class Stores:
    """Loads and saves the KV of jobs. ``caches`` has the memory of each store, by the name of its instance."""

    def __init__(self, env: Environment, spec: ClusterSpec, fabric: Fabric) -> None:
        self.caches: dict[str, KvCache] = {}
        for name, role in spec.roles.items():
            if spec.store_tokens and (role.prefills or spec.has_decode_stores):
                self.caches[name] = KvCache(spec.store_tokens, spec.engine.block_tokens)
        self._env = env
        self._fabric = fabric
        self._block_tokens = spec.engine.block_tokens
        self._leases: dict[Job, Allocation] = {}
        self._reads: dict[tuple[str, int], Event] = {}  # By the reader and the first block.
        self._read_seconds: defaultdict[tuple[str, str], float] = defaultdict(float)  # Per token, by peer and reader.

    def look_up(self, job: Job, *, may_fetch: bool) -> None:
        """Let a job that computes its prompt load a stored prefix, and save the prompt afterwards."""
        store = self.caches.get(job.engine.name)
        if store is None or not job.keys:
            return
        self._leases[job] = store.lease(job.keys)
        fetching = self._env.process(self._fetch(job)) if may_fetch else None
        job.load = lambda _: self._start_load(job, fetching)
        job.first_token.callbacks.append(lambda _: self.release(job))
        job.first_token.callbacks.append(lambda _: store.save(job.keys))

    def release(self, job: Job) -> None:
        if lease := self._leases.pop(job, None):
            self.caches[job.engine.name].release(lease)

    def save_output(self, job: Job) -> None:
        if job.request.output_keys and (store := self.caches.get(job.engine.name)):
            store.save(job.final_keys)

    def _count_leased(self, job: Job) -> int:
        return len(self._leases[job].keys) * self._block_tokens if job in self._leases else 0

    def _fetch(self, job: Job) -> Generator[Event, Any, None]:
        """Extend a job's lease with what other stores have."""
        reader = job.engine.name
        num_stored = -1
        while job in self._leases and num_stored < len(self._leases[job].keys) < len(job.keys):
            num_stored = len(self._leases[job].keys)
            key = reader, job.keys[num_stored]
            if key in self._reads:
                yield self._reads[key]
            elif peer := self._choose_peer(job):
                self._reads[key] = self._env.event()
                yield from self._read(job, peer)
                self._reads.pop(key).succeed()
            else:
                return
            if job in self._leases:
                self.release(job)
                self._leases[job] = self.caches[reader].lease(job.keys)

    def _choose_peer(self, job: Job) -> str | None:
        """Return the store with the longest prefix, if reading from it has been faster than computing."""
        reader = job.engine.name
        costs = self._read_seconds
        start = self._count_leased(job)
        matches = {name: store.match(job.keys) for name, store in self.caches.items() if name != reader}
        peer = max(matches, key=lambda name: (matches[name], -costs[name, reader]), default=None)
        if peer is None or matches[peer] <= start or matches[peer] <= job.engine.cache.match(job.keys):
            return None
        if costs[peer, reader] * (matches[peer] - start) < job.engine.spec.time_tokens(start, matches[peer]):
            return peer
        costs[peer, reader] *= _DECAY
        return None

    def _read(self, job: Job, peer: str) -> Generator[Event, Any, None]:
        reader = job.engine.name
        end = self.caches[peer].match(job.keys)
        num_tokens = end - self._count_leased(job)
        started_at = self._env.now
        num_unsent = yield self._fabric.transfer(peer, reader, num_tokens * job.engine.spec.kv_bytes_per_token, PEER_READ_SECONDS)
        token_seconds = (self._env.now - started_at) / num_tokens
        self._read_seconds[peer, reader] += _WEIGHT * (token_seconds - self._read_seconds[peer, reader])
        if not num_unsent:
            self.caches[reader].save(job.keys[: end // self._block_tokens])

    def _start_load(self, job: Job, fetching: Event | None) -> Event | None:
        """Start loading a job's stored prefix, unless its engine has as much."""
        if len(job.allocation.keys) == len(job.keys):
            return None
        is_fetching = fetching is not None and not fetching.triggered
        if is_fetching or self._count_leased(job) > job.num_cached:
            return self._env.process(self._load(job, fetching))
        return None

    def _load(self, job: Job, fetching: Event | None) -> Generator[Event, Any, int]:
        if fetching:
            yield fetching
        spec = job.engine.spec
        length = max(job.num_cached, self._count_leased(job))
        yield self._env.timeout((length - job.num_cached) * spec.kv_bytes_per_token / spec.host_bandwidth)
        return length
