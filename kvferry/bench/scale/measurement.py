"""Takes a store of one size through its life: start, first use, filling, resynchronization, drain and erase.

A router with the embedded directory and two sidecars run as real processes. The *holder* is filled and drained. The *peer* reads
from it and takes over its blocks.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from itertools import count, islice
from pathlib import Path

from kvferry.bench.scale.processes import CountingRelay, ProbedProcess
from kvferry.bench.scale.results import Cost, SizeResult, summarize
from kvferry.bench.scale.store import TENANT, Store, Workload, wait_until
from kvferry.errors import InternalError
from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.daemon.membership.announcer import TTL_SECONDS
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.launch.cluster import free_port
from kvferry.security import PeerRole
from kvferry.security.members import use_local_credentials

_HOST = "127.0.0.1"
_CALL_SECONDS = 60.0
_NUM_SAMPLES = 64  # The directory counts as complete once it finds this many evenly spaced prefixes.
_MIN_FILL = 0.95
_MAX_TURNOVERS = 4
_REPORT_NOISE_SECONDS = 0.5  # A sidecar reports at least once a second if it has changes.


async def measure(run_dir: Path, workload: Workload, num_blocks: int, num_rounds: int) -> SizeResult:
    """Measure stores of ``num_blocks`` blocks. Raises KvferryError if an operation fails."""
    async with AsyncExitStack() as stack:
        measurement = _Measurement(stack, run_dir, workload, num_blocks)
        return await measurement.run(num_rounds)


async def measure_first_use(run_dir: Path, workload: Workload, num_blocks: int, num_rounds: int, max_bytes: int) -> SizeResult:
    """Measure only the first operations, on stores that stop growing at ``max_bytes`` and so can have any size."""
    async with AsyncExitStack() as stack:
        measurement = _Measurement(stack, run_dir, workload, num_blocks, max_bytes)
        await measurement.use_new_stores(num_rounds)
        return measurement.summarize()


class _Meter:
    """Measures the cost of what happens between :meth:`start` and :meth:`read`."""

    def __init__(self, router: ProbedProcess, sidecars: Sequence[ProbedProcess]) -> None:
        self._router = router
        self._sidecars = sidecars
        self._sidecar_stall = 0.0
        self._router_stall = 0.0

    async def start(self) -> None:
        for process in (self._router, *self._sidecars):
            await process.take_max_stall()
        self._sidecar_cpu = self._read_sidecar_cpu()
        self._router_cpu = self._router.read_cpu_seconds()
        self._started = time.perf_counter()

    async def read(self) -> Cost:
        seconds = time.perf_counter() - self._started
        sidecar_cpu = self._read_sidecar_cpu() - self._sidecar_cpu
        router_cpu = self._router.read_cpu_seconds() - self._router_cpu
        for sidecar in self._sidecars:
            self._sidecar_stall = max(self._sidecar_stall, await sidecar.take_max_stall())
        self._router_stall = max(self._router_stall, await self._router.take_max_stall())
        return Cost(seconds, sidecar_cpu, router_cpu, self._sidecar_stall, self._router_stall)

    def _read_sidecar_cpu(self) -> float:
        return sum(sidecar.read_cpu_seconds() for sidecar in self._sidecars)


class _Measurement:
    _router: ProbedProcess

    def __init__(self, stack: AsyncExitStack, run_dir: Path, workload: Workload, num_blocks: int, max_bytes: int = 0) -> None:
        self._stack = stack
        self._max_bytes = max_bytes
        self._run_dir = run_dir
        self._workload = workload
        self._result = SizeResult(num_blocks * workload.block_bytes, num_blocks)
        self._rounds: dict[str, list[Cost]] = {}
        self._prefixes = count()
        self._relay = CountingRelay(run_dir / "directory.sock")
        self._directory = GrpcDirectory(f"unix:{run_dir}/directory.sock", _CALL_SECONDS)
        stack.push_async_callback(self._directory.close)

    async def use_new_stores(self, num_rounds: int) -> tuple[Store, Store]:
        """Time the first operations on a new holder in each round. Return the last holder and the peer."""
        await self._start_router()
        peer = await self._start_sidecar("peer")
        await peer.client.lookup([0])
        await peer.find(self._directory)
        await peer.wait_until_grown()  # Its growth would compete with the holder's for the CPUs.
        holder = await self._use_new_store("holder0", peer)
        for number in range(1, num_rounds):
            await holder.client.close()
            await holder.process.stop()
            holder = await self._use_new_store(f"holder{number}", peer)
        return holder, peer

    async def run(self, num_rounds: int) -> SizeResult:
        holder, peer = await self.use_new_stores(num_rounds)
        samples = await self._fill_and_report(holder)
        for _ in range(num_rounds):
            async with self._timing("status", holder):
                await holder.count_cached()
            async with self._timing("listing", holder):
                await holder.list_prefixes()
        for number in range(num_rounds):
            async with self._timing("erase_empty_tenant", holder):
                await holder.erase(Namespace(f"empty{number}"))
        await self._resync(holder, samples)
        await self._drain(holder, peer)
        await self._wait_for_directory(peer, await self._fill(peer))
        async with self._timing("erase_full_tenant", peer):
            await peer.erase(TENANT)
        if await peer.count_cached():
            raise InternalError("an erase has left blocks in the store")
        return self.summarize()

    def summarize(self) -> SizeResult:
        self._result.costs = {name: summarize(rounds) for name, rounds in self._rounds.items()}
        return self._result

    @asynccontextmanager
    async def _timing(self, operation: str, *stores: Store, noise_seconds: float = 0.0) -> AsyncIterator[None]:
        meter = _Meter(self._router, [store.process for store in stores])
        await meter.start()
        yield
        self._record(operation, replace(await meter.read(), noise_seconds=noise_seconds))

    def _record(self, operation: str, cost: Cost) -> None:
        self._rounds.setdefault(operation, []).append(cost)

    async def _start_router(self) -> None:
        use_local_credentials(*PeerRole)
        flags = [f"--host={_HOST}", f"--port={free_port(_HOST, 0)}", f"--directory-listen=unix:{self._run_dir}/directory.sock"]
        self._router = await ProbedProcess.start(self._stack, self._run_dir, "router", "router", *flags)
        await self._router.take_max_stall()  # It responds once its directory listens.
        await self._relay.listen(self._stack, self._run_dir / "relay.sock")

    async def _start_sidecar(self, name: str) -> Store:
        store = Store(name, self._run_dir, self._workload)
        self._stack.push_async_callback(store.close)
        await store.start(self._result.store_bytes, f"unix:{self._run_dir}/relay.sock")
        if self._max_bytes:
            store.process.limit_memory(self._max_bytes)
        return store

    async def _use_new_store(self, name: str, peer: Store) -> Store:
        """Start a sidecar, and time the first operations on its store."""
        meter = _Meter(self._router, ())
        await meter.start()
        holder = await self._start_sidecar(name)
        cost = await meter.read()
        cpu_seconds = holder.process.read_cpu_seconds()
        stall_seconds = await holder.process.take_max_stall()
        self._record("start", replace(cost, sidecar_cpu_seconds=cpu_seconds, sidecar_stall_seconds=stall_seconds))
        prefix = next(self._prefixes)
        async with self._timing("first_put", holder):
            await holder.put(prefix, 1)
        await holder.find(self._directory)
        await self._wait_for_directory(holder, [self._workload.list_keys(prefix, 1)])
        async with self._timing("first_peer_read", holder, peer):
            await peer.get(prefix, 1)
        async with self._timing("erase_in_new_store", holder):
            await holder.erase(Namespace(name))
        return holder

    async def _fill_and_report(self, store: Store) -> list[tuple[BlockKey, ...]]:
        heap_before = self._router.read_heap_bytes()
        traffic_before = self._relay.num_bytes
        async with self._timing("fill", store, noise_seconds=_REPORT_NOISE_SECONDS):
            samples = await self._fill(store)
            await self._wait_for_directory(store, samples)
        self._result.stored_blocks = await store.count_cached()
        self._result.directory_bytes = self._router.read_heap_bytes() - heap_before
        self._result.report_bytes = self._relay.num_bytes - traffic_before
        return samples

    async def _fill(self, store: Store) -> list[tuple[BlockKey, ...]]:
        """Put prefixes until the store is full, and return the keys of a sample of those that it has.

        A store that has stopped growing evicts some of them, and is never full.
        """
        capacity = self._result.blocks
        prefixes: list[int] = []
        for _ in range(_MAX_TURNOVERS):
            num_empty = capacity - await store.count_cached()
            if num_empty <= max(self._workload.prefix_blocks, (1 - _MIN_FILL) * capacity):
                step = max(1, len(prefixes) // _NUM_SAMPLES)
                samples = map(self._workload.list_keys, prefixes[::-step])
                return [keys for keys in samples if await store.has(keys)]
            for prefix in islice(self._prefixes, num_empty // self._workload.prefix_blocks):
                await store.put(prefix)
                prefixes.append(prefix)
        raise InternalError("a store did not reach its size", hint="Choose sizes at which two stores fit into memory.")

    async def _wait_for_directory(self, store: Store, samples: Sequence[Sequence[BlockKey]]) -> None:
        for keys in samples:
            await wait_until(partial(self._is_located, store, keys), "the directory did not find a stored prefix")

    async def _is_located(self, store: Store, keys: Sequence[BlockKey]) -> bool:
        replicas = await self._directory.locate(keys)
        return any(each.address == store.info.address and 2 * each.blocks > len(keys) for each in replicas)

    async def _resync(self, store: Store, samples: Sequence[Sequence[BlockKey]]) -> None:
        """Make the directory lose the store's blocks, and wait until it has them again."""
        traffic_before = self._relay.num_bytes
        async with self._timing("resync", store, noise_seconds=_REPORT_NOISE_SECONDS):
            await self._directory.withdraw(store.info.address)
            await self._directory.announce(store.info, TTL_SECONDS)
            await store.put(next(self._prefixes), 1)  # The sidecar notices the loss when it reports a change.
            await self._wait_for_directory(store, [keys for keys in samples if await store.has(keys)])
        self._result.resync_bytes = self._relay.num_bytes - traffic_before

    async def _drain(self, holder: Store, peer: Store) -> None:
        """Time a drain until its last block has moved. The sidecar then waits a little for new requests, and exits."""
        meter = _Meter(self._router, [holder.process, peer.process])
        costs = []

        async def note_progress(num_migrated: int) -> None:
            if num_migrated > self._result.migrated_blocks:
                self._result.migrated_blocks = num_migrated
                costs.append(await meter.read())

        await meter.start()
        await holder.drain(note_progress)
        await holder.close()
        if not costs:
            raise InternalError("a drain has migrated no blocks")
        self._record("drain", costs[-1])
