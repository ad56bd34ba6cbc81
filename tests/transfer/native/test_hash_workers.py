"""Hashing in the background gives the checksums of hashing at once, whoever finishes the work."""

import random
from contextlib import closing

import numpy as np
import pytest
import xxhash

from kvferry.native import core
from tests.transfer.transports.transport_rig import wait_until

MEMORY = np.random.default_rng(0).integers(0, 256, 4 << 20, np.uint8)


def draw_ranges(rng):
    count = rng.randrange(1, 40)
    offsets = rng.choices(range(2 << 20), k=count)
    lengths = rng.choices([0, 1, 8192, 700_000], k=count)
    ends = [*sorted(rng.choices(range(count + 1), k=rng.randrange(4))), count]
    return [np.array(each, np.uint64) for each in (offsets, lengths, ends)]


def test_native_core_checksums_stay_correct_when_background_hashing_is_taken_over_or_abandoned():
    rng = random.Random(0)
    pending = []
    with closing(core.HashWorkers(MEMORY)) as workers, closing(core.HashWorkers(MEMORY)) as others:
        for _ in range(300):
            hasher = core.Hasher(*(ranges := draw_ranges(rng)))
            for step in sorted(rng.sample(range(1, 9), rng.randrange(4))):
                rng.choice([workers, others]).start(hasher, step, 8)
            pending.append((hasher, ranges))
            if rng.random() < 0.9:
                hasher, ranges = pending.pop(rng.randrange(len(pending)))
                if rng.random() < 0.8:
                    assert hasher.advance(MEMORY, 1, 1) == core.checksums(MEMORY, *ranges)


def test_native_core_checksum_threads_read_only_the_requested_bytes_and_stop_reading_when_closed():
    memory = MEMORY.copy()
    ranges = [np.array([each], np.uint64) for each in (0, len(MEMORY), 1)]
    memory[1 << 20 :], hasher, workers = 0, core.Hasher(*ranges), core.HashWorkers(memory)
    workers.start(hasher, 1, 4)
    wait_until(lambda: hasher.num_remaining == 3 << 20)
    memory[:] = MEMORY
    workers.start(hasher, 4, 4)
    workers.close()
    num_remaining = hasher.num_remaining
    memory[:] = 0
    workers.start(hasher, 4, 4)
    assert hasher.num_remaining == num_remaining
    assert hasher.advance(MEMORY, 1, 1) == core.checksums(MEMORY, *ranges)


def test_native_core_hash_threads_refuse_byte_ranges_outside_their_buffer():
    hasher = core.Hasher(*(np.array([each], np.uint64) for each in (1, len(MEMORY), 1)))
    with closing(core.HashWorkers(MEMORY)) as workers, pytest.raises(ValueError, match="within the buffer"):
        workers.start(hasher, 1, 1)


def test_native_core_checksum_of_a_block_equals_the_xxh3_of_its_concatenated_byte_ranges():
    rng = random.Random(0)
    with closing(core.HashWorkers(MEMORY)) as workers:
        for _ in range(30):
            (offsets, lengths, _) = draw_ranges(rng)
            blocks = rng.choices(range(100), k=rng.randrange(4))
            hasher = core.BlockPattern(offsets, lengths, 4096).plan(blocks)
            core.call_batched(lambda each: workers.start(each, 1, 1), hasher)
            wait_until(lambda hasher=hasher: not hasher.num_remaining)
            pages = [[MEMORY[block * 4096 :][at:][:size] for at, size in zip(offsets, lengths, strict=True)] for block in blocks]
            assert hasher.advance(MEMORY, 1, 1) == [xxhash.xxh3_64_intdigest(b"".join(each)) for each in pages]
    pattern = core.BlockPattern(np.zeros(1, np.uint64), np.ones(1, np.uint64), 1 << 62)
    for block in (1, 4):
        with pytest.raises(ValueError, match=r"within the buffer|address space"):
            pattern.plan([block]).advance(MEMORY, 1, 1)
