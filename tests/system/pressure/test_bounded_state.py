"""Once their histories are full, routers and sidecars keep nothing more of a request, however it ends."""

import asyncio
import gc
import logging
import time
import types
from collections import Counter, deque
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest

import kvferry
from kvferry.kvstore.daemon.blocks.ledger import GrantLedger
from kvferry.kvstore.daemon.sidecar import Sidecar
from kvferry.kvstore.daemon.tiers.costs import CostModel
from kvferry.kvstore.daemon.tiers.keeper import Keeper
from kvferry.kvstore.pool.misses import Misses
from kvferry.router.backends.proxy.prefixes.known_prompts import KnownPrompts
from kvferry.router.estimates.caches import CacheReplay
from kvferry.router.misses.memory import PromptMemory
from kvferry.router.scheduling.history import RoutingHistory
from kvferry.router.scheduling.recent import RecentHashes
from tests.fakes.cluster import eventually, serving
from tests.system.pressure import traffic
from tests.workers.conftest import SPEC, random_kv, run, start_sidecar, wait_until  # noqa: F401

pytestmark = pytest.mark.slow

NUM_ROUNDS = 24
# These lead to the state of the whole process, including the test's own.
SHARED = (types.FrameType, type, types.ModuleType, asyncio.AbstractEventLoop, logging.Logger)
# Timers decide the size of these. They hold idle connections, or copies of a pool's keys.
UNSTEADY = ("_Server.", "Connection.", "_Pool.", "ClientSite.", "Placements.", "Inventory.", "ReportedKeys.")
UNSTEADY += ("EntryTable.", "Selection.", "SparseContents.")
# These fill and empty in turn. Their bounds have tests of their own.
UNSTEADY += ("RecentHashes.", "CacheReplay._tree")


def measure(roots):
    """Return the size of each container that ``roots`` refer to, directly or not, summed by its path of types and attributes."""
    sizes = Counter()
    seen = {}
    pending = deque((each, type(each).__name__) for each in roots)
    while pending:
        item, path = pending.popleft()
        if id(item) in seen or isinstance(item, SHARED):
            continue
        seen[id(item)] = item
        if isinstance(item, types.FunctionType):
            pending += [(each, path) for each in item.__closure__ or ()]
            continue
        if isinstance(item, dict | list | set | deque | bytearray):
            sizes[path] += len(item)
        kind = type(item)
        attributes = dict(vars(item)) if kind.__module__.startswith("kvferry") and hasattr(item, "__dict__") else {}
        if attributes:  # The path by which an object is found first must not be charged for its attributes.
            seen[id(vars(item))] = vars(item)
        pending += [(value, f"{kind.__name__}.{name}") for name, value in attributes.items()]
        pending += [(each, path) for each in gc.get_referents(item)]
    return sizes


async def measure_on_loop(roots):
    """Return the smallest of a few measurements, so that work in progress does not count."""
    sizes = measure(roots)
    for _ in range(2):
        await asyncio.sleep(0.05)
        sizes &= measure(roots)
    return sizes


@contextmanager
def collect_new(kind):
    """Yield a list that receives the instances of a class that the block has created."""
    before = {id(each): each for each in gc.get_objects() if type(each) is kind}
    created = []
    yield created
    created += [each for each in gc.get_objects() if type(each) is kind and id(each) not in before]


def list_growing(before, after):
    """Name the containers that have gained an entry in three of four rounds, or more."""
    growing = {path: (before[path], size) for path, size in after.items() if size - before[path] >= 0.75 * NUM_ROUNDS}
    return ", ".join(f"{path} {sizes}" for path, sizes in growing.items() if not path.startswith(UNSTEADY))


async def test_router_memory_stops_growing_once_its_bounded_histories_are_full(tmp_path, monkeypatch):
    for name, value in {
        "admin.requests._MAX_REQUESTS": 2,
        "admin.requests._MAX_UNSHARED": 2,
        "api.labels.MAX_NAMED_ACCOUNTS": 2,
        "backends.proxy.prefixes.recent_blocks._RECENT_SECONDS": 1e-6,
        "admin.series._MAX_WINDOW_SECONDS": 5,
        "estimates.fits._BATCH_SIZE": 1,
        "admin.latency._BIN_RATIO": 1e9,
        "estimates.fits._NUM_KEPT": 2,
        "estimates.reuse._MAX_PROMPTS": 4,
        "backends.proxy.backend.RoutingHistory": partial(RoutingHistory, 100),
        "misses.history.PromptMemory": partial(PromptMemory, 100),
        "backends.proxy.prefixes.tokenizing.KnownPrompts": partial(KnownPrompts, 200_000),
        "backends.proxy.prefixes.known_prompts._MAX_SEEN_PROMPTS": 4,
        "backends.proxy.prefixes.finder._TOKENIZE_SECONDS": 30,
        "request.abandonment.DOUBT_SECONDS": 1,
        "fleet.lag._MAX_STALLS": 4,
    }.items():
        monkeypatch.setattr(f"kvferry.router.{name}", value)
    async with traffic.start_engines(tmp_path) as engines:
        urls = tuple(each.url for each in engines)
        async with serving([], prefill=urls[:2], decode=urls[2:]) as cluster, traffic.open_session(cluster.url) as session:
            sizes = []
            state = cluster.router.cluster
            for num_rounds in (10, NUM_ROUNDS):
                for _ in range(num_rounds):
                    await traffic.send_requests(session, engines, long_bytes=17_000)
                await eventually(lambda: not (state.stall_listeners or state._background), "all requests have ended")
                for publish in state.shared.publishers:  # The clock decides how much is still buffered.
                    publish()
                sizes.append(measure([cluster.router]))
    assert all(sizes[1][path] for path in ("RequestLog._requests", "KnownPrompts._known", "RecentHashes.previous"))
    assert not list_growing(*sizes)


def test_cache_of_recent_block_hashes_exceeds_its_limit_by_at_most_two_insert_batches():
    recent = RecentHashes(100)
    for first in range(0, 3000, 30):
        recent.current.update(dict.fromkeys(range(first, first + 30), True))
        recent.trim()
        assert len(recent.current) + len(recent.previous) <= 100 + 2 * 30
    assert all(map(recent.get, range(2950, 3000)))


def test_cache_replay_keeps_only_the_segments_of_the_prompts_that_it_remembers():
    replay = CacheReplay()
    for number in range(200):
        conversation, turn = divmod(number, 4)
        keys = [0] + [100 * conversation + index for index in range(1, turn + 2)]
        prefixes = [(key, (index + 1) / len(keys)) for index, key in enumerate(keys)]
        replay.add(prefixes, 100 * len(keys), 1e9, number)
    replay.forget(before=195)
    assert measure([replay])["CacheReplay._tree"] == 1 + 2 * 4
    replay.forget(before=200)
    assert not measure([replay])["CacheReplay._tree"]


def test_sidecar_memory_stops_growing_once_its_bounded_histories_are_full(start_sidecar, monkeypatch):  # noqa: F811
    for name, value in {
        "kvstore.daemon.rpc.connector._MAX_HANDOFFS": 8,
        "kvstore.daemon.transfers.outgoing._MAX_RECORDS": 8,
        "kvstore.daemon.links.service._MAX_TRANSFERS": 2,
        "kvstore.daemon.blocks.ledger._MAX_FAILURES": 2,
        "kvstore.daemon.blocks.lookups._MAX_LOOKUPS": 8,
        "kvstore.daemon.blocks.lookups.Misses": partial(Misses, 8),
        "kvstore.pool.deadlines._SPARE_ITEMS": 2,
        "kvstore.pool.journal._MAX_EVENTS": 8,
        "kvstore.pool.prediction._MAX_PENDING_EVENTS": 2,
        "kvstore.pool.prediction._MAX_SAMPLED": 1,
        "transfer.exchange.names._MAX_NAMES": 8,
        "transfer.grants.table._DEADLINE_SLACK": 2,
    }.items():
        monkeypatch.setattr(f"kvferry.{name}", value)
    with collect_new(Sidecar) as sidecars:
        paths = [start_sidecar(store_bytes="64KiB").path for _ in range(2)]
    with ExitStack() as stack:
        with collect_new(GrantLedger) as ledgers:
            load = traffic.SidecarTraffic(stack, *paths)
            sizes = []
        for num_rounds in (15, NUM_ROUNDS):
            for _ in range(num_rounds):
                load.run_round()
            sizes.append(run(measure_on_loop(sidecars)))
    assert sizes[1]["Outcomes._history"]
    failures = [each for ledger in ledgers for each in ledger.failures.values()]
    assert failures
    assert not any(each.__traceback__ for each in failures), "a stored error keeps the frames that it was raised through"
    assert not list_growing(*sizes)


def test_retained_prefixes_expire_while_the_disk_is_unusable(start_sidecar, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setattr("kvferry.kvstore.daemon.tiers.keeper._POLL_SECONDS", 0.02)
    monkeypatch.setattr("kvferry.kvstore.daemon.tiers.disk.DiskTier.index", lambda _: None)
    with ExitStack() as stack:
        with collect_new(Keeper) as keepers:
            client = stack.enter_context(kvferry.Client(SPEC, start_sidecar(disk_dir=tmp_path / "disk", disk_bytes="8MiB").path))
            for token in range(20):
                client.put([token] * 4, random_kv(4))
        for token in range(20):
            client.get([token] * 4, retention_seconds=600 if token == 19 else 0.01)
        [retained] = [each._retained._ends for each in keepers]
        wait_until(lambda: [deadline > time.monotonic() + 300 for deadline, *_ in [*retained.values()]] == [True])


def test_cost_model_stays_bounded_if_requests_begin_and_never_finish():
    costs = CostModel()
    sizes = []
    for batch in range(2):
        for number in range(10_000):
            costs.begin(f"{batch}-{number}", 0.0)
        sizes.append(measure([costs]))
    assert sizes[0] == sizes[1]
