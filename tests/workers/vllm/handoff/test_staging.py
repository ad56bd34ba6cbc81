"""Hand-offs between emulated devices. Unless a test says otherwise, each staging pool is a tenth of its KV cache."""

import asyncio
import contextlib
import itertools
import re
from dataclasses import replace

import numpy as np
import pytest

from kvferry.config import PathPolicy
from kvferry.errors import ConfigError
from kvferry.transfer.exchange.channel import Channel
from kvferry.transfer.exchange.messages import Call, Fill
from kvferry.workers.device.base import HostDevice
from kvferry.workers.vllm.handoff.device_cache import DeviceCache
from kvferry.workers.vllm.metadata import StepPlan
from kvferry.workers.vllm.settings import settings_of
from tests.fakes.device import EmulatedDevice
from tests.support import linux
from tests.support.daemons import FINGERPRINT, LocalDaemon, directory_server, eventually, processes
from tests.workers.vllm.handoff.device_ranks import BLOCK_MAJOR, CACHE, DeviceRank

pytestmark = pytest.mark.slow

SOURCE = [*range(40, 50), *range(21, 0, -2)]
TARGET = [*range(70, 49, -1)]
QUIET_SECONDS = 0.15  # how long a test watches for something that must not happen


@pytest.fixture
async def start(tmp_path):
    names = itertools.count()
    async with directory_server(tmp_path / "directory.sock"), contextlib.AsyncExitStack() as stack:

        async def start_rank(*args, **settings):
            daemon = LocalDaemon(f"n{next(names)}", tmp_path, f"unix:{tmp_path}/directory.sock", PathPolicy.AUTO, 1 << 20)
            await daemon.start()
            stack.push_async_callback(daemon.close)
            return await stack.enter_async_context(DeviceRank(daemon, *args, **settings))

        yield start_rank


@pytest.mark.parametrize(("sender_slots", "receiver_slots", "path"), [(4, 40, "tcp"), (40, 8, "shm")])
async def test_prompt_larger_than_a_staging_pool_arrives_with_all_checksums(tmp_path, sender_slots, receiver_slots, path):
    async with (
        processes(tmp_path, "--verify=full", f"--path={path}", pool_bytes=1 << 20) as pair,
        DeviceRank(pair.source, sender_slots) as p,
        DeviceRank(pair.target, receiver_slots) as d,
    ):
        p.compute("r", SOURCE[:9], SOURCE)
        p.compute("r", SOURCE[9:], SOURCE)
        d.load("r", TARGET, p.poll("r"), num_cached=2)
        await d.until_received("r")
        expected = np.zeros_like(d.kv)
        expected[:, TARGET[2:]] = p.kv[:, SOURCE[2:]]
        assert np.array_equal(d.kv, expected)
        assert sum(report.bytes for report in d.reports) == 19 * CACHE.block_bytes
        await asyncio.gather(p.until(lambda: p.sent), p.until_free(), d.until_free())
        await asyncio.gather(p.until(p.device.has_pinned_its_pools), d.until(d.device.has_pinned_its_pools))


async def test_host_staging_pool_is_layer_major_only_with_gpudirect_and_exchanges_kv_with_a_block_major_pool(start):
    exported = await start(gpudirect=True)
    other = await start(layout=BLOCK_MAJOR)
    assert replace(exported.cache.pool_layout, blocks=CACHE.blocks) == CACHE  # The sidecar reads the export with this layout.
    assert (await start()).cache.pool_layout.order == BLOCK_MAJOR.order
    for request, p, d in (("there", exported, other), ("back", other, exported)):
        p.prefill(request, SOURCE)
        d.load(request, TARGET, p)
        await d.until_received(request)
        assert np.array_equal(d.kv[:, TARGET], p.kv[:, SOURCE])


@pytest.mark.parametrize("is_prefetched", [True, False])
async def test_kv_load_waits_for_the_compute_and_copy_streams_of_both_devices(start, is_prefetched):
    p = await start()
    d = await start()
    if not is_prefetched:
        p.prefill("unrequested", SOURCE)
        await p.until(lambda: p.device.downloads.num_queued == 2)
    for index, stream in enumerate((p.device.compute, p.device.downloads, d.device.compute, d.device.uploads)):
        with stream.paused():
            p.prefill(request := f"r{index}", [2, 4])
            d.load(request, [6, 5], p)
            await asyncio.sleep(QUIET_SECONDS)
            assert request not in d.poll().received
        await d.until_received(request)
        assert np.array_equal(d.kv[:, [6, 5]], p.kv[:, [2, 4]])


@pytest.mark.parametrize(("is_early", "num_round_trips"), [(False, 1), (True, 2)])
async def test_small_handoff_takes_few_round_trips_and_messages(start, monkeypatch, is_early, num_round_trips):
    """A load that may precede its prefill first asks what is promised. The prefill rank is not on the path at all."""
    p = await start(device=HostDevice())
    d = await start(device=HostDevice())
    p.prefill("r", [1, 2])
    await p.until(lambda: not any(out.copying for out in p.agent.engine.sender.offers))
    writes = []
    send = Channel.send
    monkeypatch.setattr(Channel, "send", lambda self, messages, *args: (writes.append(messages), send(self, messages, *args)))
    sent_by_ranks = {p: [], d: []}
    for rank, sent in sent_by_ranks.items():
        link = rank.agent.engine._outbox.link
        link.send = lambda messages, send=link.send, sent=sent: (sent.append(messages), send(messages))
    d.load("r", [5, 6], p, early=is_early)
    while not d.poll().received:
        await asyncio.to_thread(d.agent.wait_for_loads)
    assert np.array_equal(d.kv[:, [5, 6]], p.kv[:, [1, 2]])
    assert [[type(message) for message in write] for write in sent_by_ranks[d]] == [[Fill]] * num_round_trips
    assert not sent_by_ranks[p]
    assert sum(isinstance(message, Call) for write in writes for message in write) == num_round_trips


async def test_earlier_chunks_arrive_while_the_last_is_computed(start):
    p = await start()
    d = await start()
    d.load("r", [5, 6, 7], p, early=True)
    p.compute("r", [1, 2], [1, 2, 3])
    await p.until(lambda: not p.holds)
    with p.device.compute.paused():
        p.compute("r", [3], [1, 2, 3])
        await d.until(lambda: np.array_equal(d.kv[:, [5, 6]], p.kv[:, [1, 2]]))
    await d.until_received("r")
    assert p.device.downloads.num_queued == 2


async def test_kv_loads_whose_prefill_is_still_queued_hold_no_staging_slots(start):
    p = await start()
    d = await start()
    d.load("queued", TARGET, p, early=True)
    p.prefill("r", [1, 2])
    d.load("r", [1, 2], p)
    await d.until_received("r")
    await d.until_free()
    await d.poll("queued").until_received("queued")


async def test_engines_that_prefill_for_each_other_in_opposite_orders_do_not_deadlock(start):
    single = [await start(4)]
    sharded = [await start(4, replace(CACHE, heads=2, tp_size=2, tp_rank=rank)) for rank in range(2)]
    directions = {"a": (single, sharded), "b": (sharded, single)}
    for name, (senders, receivers) in directions.items():
        for rank, first in itertools.product(senders, (0, 5, 10)):
            rank.prefill(f"{name}{first}", range(first, first + 5))
        for rank, order in zip(receivers, [(10, 5, 0), (0, 5, 10)], strict=False):
            for first in order:
                rank.load(f"{name}{first}", range(40 + first, 45 + first), *senders)
    for name, (senders, receivers) in directions.items():
        for rank in receivers:
            await rank.until_received(f"{name}0", f"{name}5", f"{name}10")
            await rank.until_free()
        sent, received = (np.concatenate([rank.kv for rank in ranks], axis=2) for ranks in (senders, receivers))
        assert np.array_equal(received[:, 40:55], sent[:, :15])


@pytest.mark.parametrize("sizes", [(8, 4), (4, 8)])
async def test_transfer_segments_need_not_align_with_the_senders_blocks(start, sizes):
    fingerprint = replace(FINGERPRINT, dtype="float32, vLLM's, plain, test")
    p, d = [await start(12, replace(CACHE, block_tokens=size), fingerprint=fingerprint) for size in sizes]
    source = SOURCE[: 80 // sizes[0]]
    target = TARGET[: 80 // sizes[1]]
    p.prefill("r", source)
    d.load("r", target, p)
    await d.until_received("r")
    assert np.array_equal(p.kv[:, source].swapaxes(1, 2).ravel(), d.kv[:, target].swapaxes(1, 2).ravel())


async def test_aborted_load_ends_only_after_its_copy_to_the_device(start):
    p = await start()
    d = await start()
    p.prefill("r", SOURCE)
    with d.device.uploads.paused():
        d.load("r", TARGET, p)
        await d.until(lambda: d.device.uploads.num_queued)
        d.poll("r")
        await asyncio.sleep(QUIET_SECONDS)
        assert not d.poll().received
    await asyncio.gather(d.until_received("r"), d.until_free(), p.until_free())


async def test_aborted_load_does_not_wait_for_its_sender(start):
    p = await start()
    d = await start()
    with p.device.downloads.paused():
        p.prefill("r", SOURCE)
        d.load("r", TARGET, p)
        await p.until(lambda: p.cache.memory.slots.num_free == 2)
        await d.poll("r").until_received("r")
        await d.until_free()
        assert p.poll().holds
    await p.until_free()


@pytest.mark.parametrize("prompt", [[1, 2, 9], [1, 2]], ids=["earlier chunk", "last chunk"])
async def test_blocks_of_a_preempted_prefill_are_kept_until_their_host_copy_ends_and_are_never_sent(start, prompt):
    p = await start()
    d = await start()
    with p.device.downloads.paused():
        p.compute("r", [1, 2], prompt)
        await p.until(lambda: p.device.downloads.num_queued)
        p.agent.begin(StepPlan(abandoned=("r",)))
        await asyncio.sleep(QUIET_SECONDS)
        assert p.poll().holds
        assert p.cache.memory.slots.num_free == 6
    await p.until_free()
    p.prefill("r", [2, 1])
    d.load("r", [3, 4], p)
    await d.until_received("r")
    assert np.array_equal(d.kv[:, [3, 4]], p.kv[:, [2, 1]])


@pytest.mark.parametrize("side", [0, 1], ids=["download", "upload"])
async def test_gpu_error_fails_the_kv_load_and_frees_the_staging_memory_on_prefill_and_decode(start, side):
    p, d = ranks = await start(), await start()
    ranks[side].device.failure = "uncorrectable ECC error"
    p.prefill("r", SOURCE)
    d.load("r", TARGET, p)
    await d.until(lambda: d.failed)
    await asyncio.gather(p.until_free(), d.until_free())


async def test_pending_sends_are_freed_when_the_sidecar_dies_and_handoffs_work_after_its_restart(tmp_path):
    async with processes(tmp_path) as pair, DeviceRank(pair.source) as p, DeviceRank(pair.target) as d:
        p.prefill("r", [1, 2])
        await p.until(lambda: p.device.downloads.num_queued)
        pair.source.kill()
        await p.until(lambda: p.agent.connection.is_lost)
        pair.source.start()
        await eventually(p.follow_sidecar, "attached", 60)
        await p.until_free()
        assert p.sent == {"r"}
        p.prefill("s", [1, 2])
        d.load("s", [3, 4], p)
        await d.until_received("s")
        assert np.array_equal(d.kv[:, [3, 4]], p.kv[:, [1, 2]])
        await p.until(lambda: len(p.device.pinned) == 1)


@pytest.mark.parametrize("cause", ["cannot export", "dma-buf|no RDMA device"], ids=["device", "sidecar"])
async def test_refused_gpudirect_falls_back_and_is_reported(start, monkeypatch, cause):
    if cause != "cannot export":
        monkeypatch.setattr(EmulatedDevice, "export_dma_buf", lambda *_: (linux.memfd_create("kv"), 0))
    p = await start(gpudirect=True)
    d = await start()
    p.prefill("r", [1, 2])
    d.load("r", [3, 4], p)
    await d.until_received("r")
    assert np.array_equal(d.kv[:, [3, 4]], p.kv[:, [1, 2]])
    assert re.search(f"GPUDirect unavailable: .*({cause})", d.reports[0].detail)


def test_staging_settings_are_parsed_and_validated():
    settings = settings_of({"staging_bytes": "1 KiB", "gpudirect": True})
    assert (settings.staging_bytes, settings.gpudirect) == (1024, True)
    with pytest.raises(ConfigError, match="staging_bytes is too small"):
        DeviceCache(EmulatedDevice(), np.zeros(CACHE.pool_bytes, np.uint8), CACHE, settings)
