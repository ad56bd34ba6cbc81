"""What a vLLM rank tells its scheduler about direct loads, with real sidecars and the real NIXL library."""

import asyncio
import contextlib
import itertools
from dataclasses import replace
from importlib.util import find_spec

import numpy as np
import pytest

from kvferry.config import PathPolicy
from kvferry.types import DevicePath, Path
from kvferry.workers.device.base import HostDevice
from kvferry.workers.vllm.messages.params import Source
from kvferry.workers.vllm.metadata import Chunk, Load, LoadHold, Prefix, Prompt, StepPlan, Writer
from tests.support.daemons import FINGERPRINT, LocalDaemon, directory_server
from tests.workers.vllm.handoff.device_ranks import CACHE, DeviceRank

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not find_spec("nixl_cu13"), reason="nixl-cu13 is not installed")]

SOURCE = [3, 9, 4, 5]
TARGET = [20, 11, 12, 7]


@pytest.fixture
async def start(tmp_path, monkeypatch):
    names = itertools.count()
    monkeypatch.setenv("UCX_TLS", "tcp")
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    async with directory_server(tmp_path / "directory.sock"), contextlib.AsyncExitStack() as stack:

        async def start_rank(**options):
            daemon = LocalDaemon(f"n{next(names)}", tmp_path, f"unix:{tmp_path}/directory.sock", PathPolicy.AUTO, 1 << 20)
            await daemon.start()
            stack.push_async_callback(daemon.close)
            rank = DeviceRank(daemon, device=HostDevice(), device_path=DevicePath.NIXL, **options)
            return await stack.enter_async_context(rank)

        yield start_rank


@pytest.fixture
async def ranks(start):
    """A prefill and a decode rank that have verified their path."""
    started = await start(), await start()
    await hand_off(*started, "first")
    return started


async def hand_off(p, d, request):
    p.prefill(request, SOURCE)
    d.load(request, TARGET, p)
    await d.until_received(request)
    assert np.array_equal(d.kv[:, TARGET], p.kv[:, SOURCE])
    assert d.reports[-1].path is Path.NIXL
    await p.until(lambda: request in p.sent)


async def attach_again(rank):
    await asyncio.to_thread(rank.agent.change_fingerprint, FINGERPRINT)
    await rank.follow_sidecar()


async def test_kv_load_finishes_only_once_the_prefill_instance_has_also_sent_the_first_output_token(ranks):
    p, d = ranks
    p.agent.send_first_tokens()
    p.prefill("r", SOURCE)
    d.load("r", TARGET, p, early=True)
    await d.until(lambda: np.array_equal(d.kv[:, TARGET], p.kv[:, SOURCE]))
    assert "r" not in d.poll().received
    p.token_senders["r"](b"token")
    await d.until_received("r")
    assert d.first_tokens == {"r": b"token"}
    assert d.reports[-1].path is Path.NIXL


async def test_full_attention_blocks_are_sent_during_prefill_without_waiting_for_sliding_window_blocks(ranks):
    p, d = ranks
    lengths = 1, 3  # a window, and a group with full attention

    def has_arrived(position):
        return np.array_equal(d.kv[:, TARGET[position]], p.kv[:, SOURCE[position]])

    d.kv[:, TARGET] = 1
    d.agent.load([Load("r", Source("engine", (p.agent.address,), "r", early=True), tuple(TARGET), 0, num_missing=lengths)])
    started = Prompt("r", "r", (), num_blocks=lengths)
    prefix = Prefix(Chunk("r", (SOURCE[1],), first=1), Writer.EARLIER)
    p.agent.begin(StepPlan(started=(started,), prefixes=(prefix,), chunks=(Chunk("r", (SOURCE[2],), first=2),)))
    await d.until(lambda: has_arrived(1))

    p.kv[:, SOURCE[2]] = 2
    p.agent.end()
    await d.until(lambda: has_arrived(2))

    completed = Prompt("r", "r", (tuple(SOURCE[:1]), tuple(SOURCE[1:])))
    p.agent.begin(StepPlan((completed,), chunks=(Chunk("r", tuple(SOURCE)),)))
    p.kv[:, [SOURCE[0], SOURCE[3]]] = 3
    p.agent.end()
    await d.until_received("r")
    assert all(map(has_arrived, range(4)))
    assert (d.reports[-1].path, d.reports[-1].bytes) == (Path.NIXL, 4 * CACHE.block_bytes)


@pytest.mark.parametrize("cause", ["abort", "another rank", "new session"])
async def test_blocks_of_a_failed_load_stay_reserved_until_its_nixl_read_ends(ranks, monkeypatch, cause):
    (p, d) = ranks
    stalled = []
    with monkeypatch.context() as patch:
        patch.setattr(d.cache.direct.reader, "read", lambda *arguments: stalled.append(arguments) or (lambda: None))
        p.prefill("r", SOURCE)
        d.load("r", TARGET, p, num_cached=1)
        await d.until(lambda: stalled)
    if cause == "abort":
        d.poll("r")
    elif cause == "another rank":
        d.agent.begin(StepPlan(failed=("r",)))
    else:
        await attach_again(d)
    await d.until(lambda: "r" in d.received)
    assert ("r" in d.failed) == (cause != "abort")
    await p.until(lambda: "r" in p.sent)
    assert d.poll().holds == {LoadHold("r", 0, tuple(TARGET[1:]))}

    d.received.clear()
    d.cache.direct.reader.read(*stalled[0])
    await d.until(lambda: not d.holds)
    assert not d.poll().received, "vLLM counts one report per rank"
    await hand_off(p, d, "next")


@pytest.mark.parametrize("side", [0, 1], ids=["prefill", "decode"])
async def test_cache_is_registered_again_after_its_memory_was_replaced(ranks, side):
    direct = ranks[side].cache.direct
    assert not direct.register()
    for _ in range(2):
        await asyncio.to_thread(direct.unregister)
    await attach_again(ranks[side])  # as after a weight update
    assert not direct.describe()
    assert direct.register()
    await attach_again(ranks[side])
    await hand_off(*ranks, "r")


@pytest.mark.parametrize("sizes", [(8, 4), (4, 8), (6, 4)])
async def test_handoff_between_unequal_block_sizes_keeps_each_tokens_keys_and_values_together(start, sizes):
    fingerprint = replace(FINGERPRINT, dtype="float32, vLLM's, plain, test")
    p, d = [await start(layout=replace(CACHE, block_tokens=size), fingerprint=fingerprint) for size in sizes]
    source = range(30, 30 - 24 // sizes[0], -1)
    target = range(9, 9 + 24 // sizes[1])
    p.prefill("r", source)
    d.load("r", target, p)
    await d.until_received("r")
    assert [report.path for report in d.reports] == [Path.NIXL]
    assert np.array_equal(p.kv[:, source].swapaxes(1, 2).ravel(), d.kv[:, target].swapaxes(1, 2).ravel())
