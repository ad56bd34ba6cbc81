"""A request that waits for admission has its prefix restored by a real sidecar. The fake engines never read their stores."""

import asyncio
import contextlib
from unittest.mock import Mock

import pytest

from kvferry.config import Placement
from kvferry.control import Acquire, Empty
from kvferry.errors import PeerUnavailableError, ProtocolError
from kvferry.kvstore.daemon.sidecar import Sidecar
from kvferry.proto.codec import api
from kvferry.router.backends.vllm.prefetch import QueuedPrefetch
from tests.fakes.cluster import eventually
from tests.fakes.stores import STORE_BLOCKS, call, compute_keys, store_fleet
from tests.support.daemons import LAYOUT

NUM_BLOCKS = 8
PROMPT = ("0123456789abcdef" * 64)[: NUM_BLOCKS * LAYOUT.block_tokens]
ONE_AT_A_TIME = {"max_requests": 1, "max_queue": 16}


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.proxy.prefixes.finder._TOKENIZE_SECONDS", 30)
    monkeypatch.setattr("kvferry.router.backends.vllm.prefetch._CALL_SECONDS", 30)
    monkeypatch.setattr("kvferry.router.scheduling.index._LOOKUP_SECONDS", 30)
    monkeypatch.setattr("kvferry.kvstore.daemon.replication.peer_reader._LOCATE_SECONDS", 30)
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.02)
    monkeypatch.setattr("kvferry.kvstore.daemon.membership.announcer._REPORT_SECONDS", 0.02)


@pytest.fixture
def prefetches(monkeypatch):
    """Record the Prefetch calls that reach sidecars. An error in the list fails the calls that follow it."""
    calls = []
    dispatch = Sidecar._dispatch

    def record(self, method, request, call):
        if method == api.PREFETCH.method:
            calls.append(request)
            if isinstance(calls[0], Exception):
                raise calls[0]
        return dispatch(self, method, request, call)

    monkeypatch.setattr(Sidecar, "_dispatch", record)
    return calls


@contextlib.asynccontextmanager
async def queued(fleet, *prompts, **fields):
    """Keep requests in the admission queue behind a running one. Yield a list that has their responses afterwards."""
    hold = fleet.servers["d"].hold = asyncio.Event()
    waiting = fleet.cluster.router.cluster.gate.controller.waiting
    num_asked = len(fleet.servers["d"].asked)
    tasks = [asyncio.create_task(fleet.ask())]
    responses = []
    try:
        await eventually(lambda: len(fleet.servers["d"].asked) > num_asked, "the first request is decoding")
        for prompt in prompts:
            tasks.append(asyncio.create_task(fleet.ask(prompt=prompt, **fields)))
            await eventually(lambda: len(waiting) == len(tasks) - 1, "the request is queued")
        yield responses
    finally:
        hold.set()
        responses += [each.raise_for_status() for each in await asyncio.gather(*tasks)][1:]
    assert not fleet.cluster.router.backend.vllm.prefetcher.plans


async def store_and_list(fleet, name, namespace=""):
    await fleet.store(name, PROMPT, namespace)

    async def is_listed():
        replicas = await fleet.cluster.directory.locate(compute_keys(PROMPT, namespace))
        return (f"{name}.store0", NUM_BLOCKS) in [(each.address.node, each.blocks) for each in replicas]

    await eventually(is_listed, "the directory lists the prompt")


async def wait_for_prompt(fleet, name, namespace=""):
    async def is_in_memory():
        return await fleet.count_in_memory(name, PROMPT, namespace) == NUM_BLOCKS

    await eventually(is_in_memory, f"{name} has the prompt in memory")


async def test_prefix_is_read_from_disk_while_its_request_is_queued(tmp_path, prefetches):
    async with store_fleet(tmp_path, **ONE_AT_A_TIME) as fleet:
        await asyncio.gather(fleet.add("p", disk_dir=tmp_path / "disk", disk_bytes=1 << 20), fleet.add("d", has_store=False))
        await store_and_list(fleet, "p", "acme")

        async def is_on_disk():
            disk = (await call(f"{fleet.controls['p']}#store0", api.GET_STATUS, Empty())).disk
            return disk is not None and disk.blocks == NUM_BLOCKS

        await eventually(is_on_disk, "the prompt is written through", 30)
        await fleet.store("p", "x" * STORE_BLOCKS * LAYOUT.block_tokens)
        (await fleet.ask(prompt=PROMPT, kv_namespace="acme")).raise_for_status()
        assert (prefetches, await fleet.count_in_memory("p", PROMPT, "acme")) == ([], 0), "it did not have to wait"
        async with queued(fleet, "unknown " * 8, PROMPT, kv_namespace="acme"):
            await wait_for_prompt(fleet, "p", "acme")
        assert [each.namespace for each in prefetches] == ["acme"]


async def test_request_is_routed_to_the_instance_that_prefetched_its_prefix_from_a_peer_of_another_tp_size(tmp_path):
    async with store_fleet(tmp_path, **ONE_AT_A_TIME) as fleet:
        await asyncio.gather(fleet.add("p1"), fleet.add("p2"), fleet.add("d", tp_size=2))
        await store_and_list(fleet, "d")
        records = {each.instance.label: each for each in fleet.cluster.router.cluster.registry.records.values()}
        records["p1"].load += 2
        async with queued(fleet, PROMPT) as responses:
            await wait_for_prompt(fleet, "p2")
            [prefetch] = fleet.cluster.router.backend.vllm.prefetcher.plans
            await eventually(lambda: prefetch._demand, "the router has the sidecar's response")
            records["p1"].load -= 2
            records["p2"].load += 2
        assert (responses[0].json()["kvferry"]["prefill"], await fleet.count_in_memory("p1", PROMPT)) == ("p2", 0)
        explained = await fleet.admin("ExplainRequest", request_id=responses[0].headers["x-request-id"])
        assert explained["request"]["routing"]["reason"].startswith("p2 had started to restore the prefix")


async def test_routing_by_predicted_ttft_prefetches_from_a_peer_only_if_that_is_faster_than_recomputing(tmp_path, prefetches):
    async with store_fleet(tmp_path, placement=Placement.JOINT, **ONE_AT_A_TIME) as fleet:
        await asyncio.gather(fleet.add("p", tp_size=2), fleet.add("d"))
        await store_and_list(fleet, "d")
        scheduler = fleet.cluster.router.cluster.scheduler
        for record in scheduler.registry.records.values():  # No fetch is ruled out before a hand-off report.
            scheduler.get_profile(record.instance).kv_bytes_per_token.add(1024)
        previews = []
        preview = scheduler.preview
        scheduler.preview = lambda *arguments: previews.append(preview(*arguments)) or previews[-1]
        for seconds in (1e3, 0):
            scheduler.network.predict_seconds = lambda source, *_, seconds=seconds, **__: seconds * (source.label == "d")
            async with queued(fleet, PROMPT):
                await (eventually(lambda: previews, "the policy was asked") if seconds else wait_for_prompt(fleet, "p"))
            assert len(prefetches) == (not seconds)
        assert [plan.source and plan.source.instance.label for plan, _ in previews] == [None, "d"]


async def test_prefix_that_was_evicted_in_a_long_queue_no_longer_counts(tmp_path, monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.vllm.request.MAX_LOOKUP_AGE_SECONDS", 0)
    behind = []
    reach_head = QueuedPrefetch.start
    monkeypatch.setattr(QueuedPrefetch, "start", lambda self: behind.append(self))  # noqa: PLW0108 - A method gets self.
    async with store_fleet(tmp_path, **ONE_AT_A_TIME) as fleet:
        await asyncio.gather(fleet.add("p1"), fleet.add("p2"), fleet.add("d", has_store=False))
        await store_and_list(fleet, "p1")
        cluster = fleet.cluster.router.cluster
        place = cluster.scheduler.place = Mock(wraps=cluster.scheduler.place)

        async def is_unlisted():
            return not await fleet.cluster.directory.locate(compute_keys(PROMPT, ""))

        async with queued(fleet, PROMPT):
            assert next(iter(cluster.gate.controller.waiting)).demand.stored_ratios
            await fleet.store("p1", "x" * STORE_BLOCKS * LAYOUT.block_tokens)
            await eventually(is_unlisted, "the prompt is evicted")
            reach_head(behind[0])
            await behind[0]._task
        assert not place.call_args.args[0].stored_ratios


async def test_prefetched_request_still_avoids_an_instance_whose_context_is_too_short(tmp_path, prefetches, monkeypatch):
    async with store_fleet(tmp_path, **ONE_AT_A_TIME) as fleet:
        await asyncio.gather(fleet.add("p1"), fleet.add("p2"), fleet.add("d", has_store=False))
        await store_and_list(fleet, "p1")
        too_short = frozenset({fleet.servers["p1"].url})
        monkeypatch.setattr("kvferry.router.backends.proxy.request.find_too_short", Mock(return_value=too_short))
        async with queued(fleet, PROMPT):
            await eventually(lambda: prefetches, "the request has prefetched")
        assert not fleet.servers["p1"].asked


async def test_only_the_head_of_the_queue_is_prefetched(tmp_path, prefetches):
    async with store_fleet(tmp_path, **ONE_AT_A_TIME) as fleet:
        await asyncio.gather(fleet.add("p"), fleet.add("d", has_store=False))
        await store_and_list(fleet, "p")
        async with queued(fleet, *(PROMPT + "x" * n * LAYOUT.block_tokens for n in range(7))):
            await eventually(lambda: len(prefetches) >= 4, "the first requests have prefetched")
            await asyncio.sleep(0.1)
            assert sorted(len(each.keys) - NUM_BLOCKS for each in prefetches) == [0, 1, 2, 3]


@pytest.mark.parametrize("error", [ProtocolError("unknown method"), PeerUnavailableError("down")])
async def test_a_failing_prefetch_fails_no_request_and_is_not_repeated(tmp_path, prefetches, error, monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.vllm.prefetch._PAUSE_SECONDS", 600)
    prefetches.append(error)
    async with store_fleet(tmp_path, **ONE_AT_A_TIME) as fleet:
        await asyncio.gather(fleet.add("p"), fleet.add("d", has_store=False))
        await store_and_list(fleet, "p")
        prefetcher = fleet.cluster.router.backend.vllm.prefetcher
        for _ in range(2):
            async with queued(fleet, PROMPT) as responses:
                await eventually(lambda: prefetcher.plans and prefetcher._paused_until, "the prefetch was tried")
            assert (responses[0].json()["kvferry"]["attempts"], len(prefetches)) == (1, 2)
        assert (await fleet.http.get("/ready")).json()["whole"]


async def test_restore_from_a_peer_appears_in_the_request_stages_and_the_cache_savings(tmp_path):
    async with store_fleet(tmp_path) as fleet:
        for name in ("p1", "p2", "d"):
            await fleet.add(name)
        await store_and_list(fleet, "p1")
        hold = fleet.servers["d"].hold = asyncio.Event()
        running = asyncio.create_task(fleet.ask())
        await eventually(lambda: fleet.servers["d"].asked, "the request is decoding")
        [request_id] = [each.id for each in fleet.cluster.router.admin._admission.running]
        await fleet.workers["p2"][0].call(api.ACQUIRE, Acquire(f"{request_id}/prefill", compute_keys(PROMPT), NUM_BLOCKS))
        hold.set()
        await running
        await eventually(lambda: fleet.cluster.router.admin._requests.find(request_id), "the request is on record")
        explained = await fleet.admin("ExplainRequest", request_id=request_id)
        [restore] = [each for each in explained["request"]["stages"] if each["name"] == "restore"]
        assert restore["detail"] == f"{NUM_BLOCKS} blocks from another instance on p2"
        assert explained["lookups"][0]["restoreSeconds"] > 0
        saved = (await fleet.admin("GetSavings"))["saved"]
        assert [each["name"] for each in saved if int(each["numTokens"])] == ["peer"]
