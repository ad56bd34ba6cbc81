"""Hands off generated caches with several groups between parallel sizes. The oracle slices the whole model's arrays."""

import random
from dataclasses import replace
from importlib.util import find_spec
from itertools import count, pairwise, product
from typing import NamedTuple

import numpy as np
import pytest
import torch

from kvferry import CacheArray, CacheGroup, errors
from kvferry.types import DevicePath, Path
from kvferry.workers.client.handoff import transfer
from tests.fakes.device import EmulatedDevice
from tests.workers.client.handoff.slots import assert_slots_returned
from tests.workers.conftest import SPEC, random_kv, wait_until

NUM_BLOCKS = 40


class Shape(NamedTuple):
    """An array of the whole model, ``[blocks, rows, sum(sizes), width]``. Without ``sizes`` it is replicated."""

    rows: int
    sizes: tuple
    width: int
    dtype: str

    def make(self, rng):
        shape = NUM_BLOCKS, self.rows, sum(self.sizes) or 1, self.width
        return rng.integers(1, 100, shape).astype(self.dtype)

    def cut(self, whole, rank, size):
        sections = np.split(whole, np.cumsum(self.sizes)[:-1], axis=2) if self.sizes else []
        shares = [np.split(np.repeat(each, max(1, size // each.shape[2]), axis=2), size, axis=2)[rank] for each in sections]
        return np.concatenate(shares or [whole], axis=2)

    def describe(self, array):
        return CacheArray(array, tp_axis=2, tp_sizes=self.sizes) if self.sizes else CacheArray(array, is_replicated=True)


def draw_shape(rng):
    sizes = rng.choice([(), (), (1,), (2,), (4,), (8,), (4, 4, 8), (2, 1, 12)])
    return Shape(rng.choice([1, 3, 4]), sizes, rng.choice([1, 5, 16, 33]), rng.choice(["uint8", "float16", "float32"]))


def register(connect, sidecar, shapes, windows, wholes, sizes, rng, device_path):
    """Return each rank's cache, its arrays by group and its tensor-parallel rank. Every stage has some of the first group."""
    ranks = []
    wrap = rng.choice([np.asarray, torch.from_numpy])
    (num_stages, tp_size) = sizes
    local_ranks = count()
    slot_bytes = 8 * sum(whole[0].nbytes for group in wholes for whole in group)
    staging_bytes = rng.choice([slot_bytes, 3 * slot_bytes, "1GiB"])
    stages = [sorted(rng.choices(range(num_stages), k=len(group))) for group in shapes]
    stages[0][0] = 0
    stages[0][-1] = num_stages - 1
    for stage, rank in product(range(num_stages), range(tp_size)):
        arrays = [
            [shape.cut(whole, rank, tp_size)[: NUM_BLOCKS * (owner == stage)] for shape, whole, owner in zip(*each, strict=True)]
            for each in zip(shapes, wholes, stages, strict=True)
        ]
        groups = [
            CacheGroup([shape.describe(wrap(array)) for shape, array in zip(*pair, strict=True)], is_window=is_window)
            for *pair, is_window in zip(shapes, arrays, windows, strict=True)
        ]
        client = connect(replace(SPEC, tp_rank=rank, tp_size=tp_size), sidecar, local_rank=next(local_ranks))
        ranks.append((client.register(groups, staging_bytes=staging_bytes, device_path=device_path), arrays, rank))
    return ranks


@pytest.fixture(autouse=True)
def _use_loopback(monkeypatch):
    monkeypatch.setenv("UCX_TLS", "tcp")
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")


def list_seeds(num_fast):
    return [*range(num_fast), *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(num_fast, 10 * num_fast))]


@pytest.mark.slow
@pytest.mark.parametrize("seed", list_seeds(8))
def test_random_cache_groups_are_handed_off_completely_without_changing_other_blocks(connect, start_sidecar, monkeypatch, seed):
    rng = random.Random(seed)
    if rng.random() < 0.3:
        monkeypatch.setattr(transfer, "open_device", lambda _: EmulatedDevice())
    hand_off_generated(connect, start_sidecar, rng, [1, 2, 4], "staged")


@pytest.mark.skipif(not find_spec("nixl_cu13"), reason="nixl-cu13 is not installed")
@pytest.mark.parametrize("seed", list_seeds(4))
def test_random_cache_groups_are_handed_off_without_host_staging(connect, start_sidecar, seed):
    for load, num_direct, num_sectioned in hand_off_generated(connect, start_sidecar, random.Random(seed), [1, 2], "nixl"):
        by_path = [sum(each.bytes for each in load.result() if (each.path is Path.NIXL) == is_nixl) for is_nixl in (True, False)]
        assert num_direct <= by_path[0] <= num_direct + num_sectioned
        assert bool(by_path[1]) == (by_path[0] < num_direct + num_sectioned)


def hand_off_generated(connect, start_sidecar, rng, tp_sizes, device_path):
    """Return each load with two sums of its bytes. The second is of the arrays with sections, if the ranks divide them anew."""
    first = [draw_shape(rng) for _ in range(rng.randint(1, 3))]
    shapes = [first, *([draw_shape(rng) for _ in range(rng.randint(0, 3))] for _ in range(rng.randint(0, 3)))]
    windows = [bool(group) and rng.random() < 0.5 for group in range(len(shapes))]
    values = np.random.default_rng(0)
    wholes = [[shape.make(values) for shape in group] for group in shapes]
    expected = [[np.zeros_like(whole) for whole in group] for group in wholes]
    theirs, ours = ((rng.randint(1, min(2, len(first))), rng.choice(tp_sizes)) for _ in range(2))
    path = rng.choice(["shm", "tcp"])
    verify = rng.choice(["sampled", "full"])
    senders = register(connect, start_sidecar(path=path), shapes, windows, wholes, theirs, rng, device_path)
    receivers = register(connect, start_sidecar(verify=verify), shapes, windows, expected, ours, rng, device_path)
    # A chunk moves before the next is written, unless it is staged behind direct transfers.
    moves_early = device_path == "staged" or theirs[1] == ours[1] or all(len(shape.sizes) < 2 for shape in first)
    free = [rng.sample(range(NUM_BLOCKS), NUM_BLOCKS) for _ in shapes]
    jobs = []
    loads = []
    for name in "abcd":
        wanted = [[blocks.pop() for _ in range(rng.randint(not group, 10))] for group, blocks in enumerate(free)]
        sent = [
            rng.choices(range(NUM_BLOCKS), k=len(each) + rng.randint(0, 3 * more))
            for each, more in zip(wanted, windows, strict=True)
        ]
        for group, (targets, origins) in enumerate(zip(wanted, sent, strict=True)):
            for target, whole in zip(expected[group], wholes[group], strict=True):
                target[targets] = whole[origins[len(origins) - len(targets) :]]
        for cache, arrays, _ in receivers:  # Each lists all senders, so some of those have nothing to send to it.
            sources = rng.sample([sender.address for sender, *_ in senders], len(senders))
            sums = [0, 0]
            for *group, blocks in zip(shapes, arrays, wanted, strict=True):
                for shape, array in zip(*group, strict=True):
                    sums[len(shape.sizes) > 1 and theirs[1] != ours[1]] += len(blocks) * array.nbytes // NUM_BLOCKS
            loads.append((cache.receive(name, wanted[0], sources, other_blocks=wanted[1:]), *sums))
        sends = [cache.send(name, len(sent[0]), num_receivers=len(receivers)) for cache, *_ in senders]
        cuts = [0, *sorted({rng.randrange(len(sent[0])) for _ in range(2)} - {0})]
        for start, end in pairwise(cuts):
            for job in sends:
                job.write(sent[0][start:end])
            if rng.random() < 0.5 and moves_early:
                wait_until(lambda: has_arrived(shapes[0], expected[0], receivers, ours[1], wanted[0][:end]))  # noqa: B023
        for job in sends:
            job.write(sent[0][cuts[-1] :], other_blocks=sent[1:], metadata=b"first token")
        jobs += sends
        for load, *_ in loads if device_path != "staged" else ():  # Direct loads may take only half of the cache at a time.
            load.result()
    for job in (*(load for load, *_ in loads), *jobs):
        job.result()
    assert {load.metadata for load, *_ in loads} == {b"first token"}
    for _, arrays, rank in receivers:
        for group in zip(shapes, expected, arrays, strict=True):
            for shape, whole, array in zip(*group, strict=True):
                np.testing.assert_array_equal(array, shape.cut(whole, rank, ours[1])[: len(array)])
    assert_slots_returned(*(cache for cache, *_ in (*senders, *receivers)))
    return loads


def has_arrived(shapes, wholes, receivers, tp_size, blocks):
    return all(
        np.array_equal(array[blocks], shape.cut(whole, rank, tp_size)[blocks])
        for _, arrays, rank in receivers
        for shape, whole, array in zip(shapes, wholes, arrays[0], strict=True)
        if len(array)
    )


def make_groups(*, is_window=False, width=8, **sharding):
    state = CacheArray(np.ones((8, 4, width), np.float32), **sharding)
    return [CacheGroup([CacheArray(np.ones((8, 64), np.uint8), is_replicated=True)]), CacheGroup([state], is_window=is_window)]


@pytest.mark.parametrize("device_path", ["staged", "auto"])
@pytest.mark.parametrize(("is_window", "num_sent", "num_wanted"), [(False, 3, 2), (False, 2, 3), (False, 1, 0), (True, 2, 3)])
def test_unequal_block_counts_fail_the_receive(connect, is_window, num_sent, num_wanted, device_path):
    sender, receiver = (connect().register(make_groups(is_window=is_window), device_path=device_path) for _ in range(2))
    sender.send("r", 1).write([0], other_blocks=[range(num_sent)])
    with pytest.raises(errors.LayoutMismatchError, match="group 1 has"):
        receiver.receive("r", [0], sender.address, other_blocks=[range(num_wanted)]).result()
    assert_slots_returned(sender, receiver)


@pytest.mark.skipif(not find_spec("nixl_cu13"), reason="nixl-cu13 is not installed")
def test_only_the_cache_group_that_cannot_use_nixl_is_staged_through_the_host(connect):
    def make_interleaved(value):
        memory = np.full((3, 8, 64), value, np.uint8)  # The first group's arrays enclose that of the second.
        return memory, [CacheGroup([CacheArray(each, is_replicated=True) for each in memory[first::2]]) for first in (0, 1)]

    (source, theirs) = make_interleaved(1)
    (target, ours) = make_interleaved(0)
    sender, receiver = (connect().register(groups, device_path="auto") for groups in (theirs, ours))
    for name, others, why in ("a", [1], ""), ("b", [2, 2], "occurs twice"), ("c", [3], "test pattern"):
        if why == "test pattern":
            sender._session._direct.caches[2].allocations[-1][:] = 0
            receiver._session.engine.receiver._transfers.choosers[2]._pairs.clear()
        outgoing = sender.send(name, 1)
        outgoing.write([0], other_blocks=[others], metadata=b"token")
        incoming = receiver.receive(name, others[:1], sender.address, other_blocks=[others])
        staged = [report for report in incoming.result() if report.path is not Path.NIXL]
        assert (len(incoming.result()), len(outgoing.result()), incoming.metadata) == (2, 2, b"token")
        assert [why in report.detail for report in staged] == [True] * bool(why)
        assert np.array_equal(target[:, others], source[:, others])
    assert_slots_returned(sender, receiver)


@pytest.mark.skipif(not find_spec("nixl_cu13"), reason="nixl-cu13 is not installed")
@pytest.mark.parametrize("best", [DevicePath.NIXL, DevicePath.STAGED])
def test_auto_tries_each_path_with_the_first_block_and_then_sends_all_cache_groups(connect, monkeypatch, best):
    def register(memory):
        return connect().register([CacheGroup([CacheArray(each, is_replicated=True)]) for each in memory], device_path="auto")

    monkeypatch.setattr("kvferry.workers.handoff.direct.speeds._SIZE_CLASSES", (1,))
    monkeypatch.setattr("kvferry.workers.handoff.direct.speeds._MIN_TRIAL_BYTES", 1)
    monkeypatch.setattr("kvferry.workers.handoff.direct.speeds._MAX_TRIALS_PER_LOAD", 2)
    monkeypatch.setattr("kvferry.workers.handoff.direct.speeds.PathSpeeds.choose_order", lambda *_: (best,))
    source = np.random.default_rng(0).integers(1, 256, (2, 8, 64), np.uint8)
    sender = register(source)
    outgoing = sender.send("r", 8, num_receivers=2)
    outgoing.write(range(4))
    for is_first in (True, False):
        target = np.zeros_like(source)
        incoming = register(target).receive("r", range(8), sender.address, other_blocks=[range(8)])
        if is_first:  # The trials do not wait for the end of the prefill.
            wait_until(lambda target=target: np.array_equal(target[0, :4], source[0, :4]))
            outgoing.write(range(4, 8), other_blocks=[range(8)], metadata=b"token")
        direct, staged, *rest = sorted(incoming.result(), key=lambda report: "#t" not in report.request)
        assert (direct.path, direct.bytes) == (Path.NIXL, 64)
        assert staged.path is not Path.NIXL
        assert {(report.path is Path.NIXL, report.detail) for report in rest} == {(best is DevicePath.NIXL, "")}
        assert incoming.metadata == b"token"
        assert np.array_equal(target, source)
    outgoing.result()


def test_receive_fails_if_any_pipeline_stage_sends_an_unexpected_number_of_blocks(connect):
    stages = [make_groups(), make_groups()]
    for groups, missing in zip(stages, (1, 0), strict=True):
        groups[missing] = CacheGroup([replace(each, array=each.array[:0]) for each in groups[missing].arrays])
    senders = [connect().register(groups) for groups in stages]
    receiver = connect().register(make_groups())
    with pytest.raises(errors.LayoutMismatchError, match="no source holds"):
        receiver.receive("r", [0], senders[0].address, other_blocks=[[0]])
    with pytest.raises(errors.InvalidRequestError, match="no array in any group"):
        senders[1].receive("r", [0], receiver.address, other_blocks=[[]])
    for sender, states in zip(senders, ([0], [0, 1]), strict=True):
        sender.send("r", 1).write([0], other_blocks=[states])
    with pytest.raises(errors.LayoutMismatchError, match="group 1 has 2 blocks"):
        receiver.receive("r", [0], [each.address for each in senders], other_blocks=[[0]]).result()


def test_cache_groups_with_mismatched_shapes_or_unknown_shardings_are_refused(connect):
    sender = connect().register(make_groups())
    halves = replace(SPEC, tp_size=2)
    for name, spec, groups in (
        ("shape", SPEC, make_groups(width=4)),
        ("window", SPEC, make_groups(is_window=True)),
        ("tp", halves, make_groups()),
    ):
        sender.send(name, 1).write([0], other_blocks=[[0]])
        groups[1].arrays[0].array[:] = 0
        with pytest.raises((errors.FingerprintMismatchError, errors.LayoutMismatchError)):
            connect(spec).register(groups).receive(name, [0], sender.address, other_blocks=[[0]]).result()
        assert not groups[1].arrays[0].array.any()
    plain = connect().register(random_kv(4, 4))
    with pytest.raises(errors.LayoutMismatchError, match="only one side"):
        plain.receive("r", [0], sender.address)
    with pytest.raises(errors.LayoutMismatchError, match="only one side"):
        sender.receive("r", [0], plain.address, other_blocks=[[0]])


def test_invalid_groups_and_blocks_are_refused(connect):
    client = connect(replace(SPEC, tp_size=2))
    shardings = {"tp_axis": 1}, {"tp_sizes": (8,)}, {"tp_axis": 0, "tp_sizes": (16,)}, {"tp_axis": 1, "tp_sizes": (3, 6)}
    invalid = [[CacheGroup([])], [CacheGroup([np.ones((2, 2))])], [CacheGroup([CacheArray(np.ones((4, 4))[:, :2])])]]
    for groups in (*invalid, *(make_groups(**each) for each in shardings)):
        with pytest.raises(errors.InvalidRequestError):
            client.register(groups)
    with pytest.raises(errors.ConfigError, match="not consecutive"):
        client.register([CacheGroup([CacheArray(np.ones((size, 3), np.uint8)) for size in (8, 0, 8)])], device_path="rdma")
    cache = client.register(make_groups(tp_axis=-2, tp_sizes=8), device_path="auto")
    outgoing = cache.send("r", 2)
    for blocks, others in ([0], [[0]]), ([0, 1], []), ([0, 1], [[8]]), ([0, 1], [0]):
        with pytest.raises(errors.InvalidRequestError):
            outgoing.write(blocks, other_blocks=others)
    outgoing.abort()
