"""Counts what grows with a pool: its memory, its Python objects and the work of one call."""

import gc
import multiprocessing
import resource
import sys
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest

from kvferry.kvstore.eviction import policy_of
from kvferry.kvstore.pool import BlockPool
from kvferry.types import Eviction
from tests.kvstore.pool.line_counts import count_lines
from tests.kvstore.pool.prompts import make_keys, serve


@pytest.fixture
def new_process(monkeypatch):
    """A process for measurements of memory, which in pytest's own process depend on the tests that ran before.

    calloc writes to the memory that it recycles, and each such page faults if the process has forked since its last use. A fixed
    threshold also makes malloc map every large array anew, instead of recycling the arrays of an earlier measurement.
    """
    monkeypatch.setenv("MALLOC_MMAP_THRESHOLD_", str(128 << 10))
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        yield process


def read_heap_bytes():
    return 1024 * int(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0])


def measure_full_pool(num_blocks):
    """Return the Python objects and the bytes that a pool holds after many evictions."""
    gc.collect()
    heap_before = read_heap_bytes()
    objects_before = sys.getallocatedblocks()
    pool = BlockPool(num_blocks, policy_of(Eviction.ADAPTIVE, num_blocks, 0))
    for number in range(3 * num_blocks // 2 // 1024):
        serve(pool, make_keys(number, 1024), float(number))
    assert len(pool.stored()) > 0.99 * num_blocks
    return sys.getallocatedblocks() - objects_before, read_heap_bytes() - heap_before


def count_faults(eviction, num_blocks):
    """Return the pages that a new pool and its first request touch."""
    before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
    serve(BlockPool(num_blocks, policy_of(eviction, num_blocks, 600)), make_keys(0, 1024), 0.0)
    return resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before


def test_full_pool_keeps_no_python_object_per_block_after_many_evictions(new_process):
    num_blocks = 1 << 18
    num_objects, nbytes = new_process.submit(measure_full_pool, num_blocks).result()
    assert num_objects / num_blocks < 0.1
    assert nbytes / num_blocks < 200


@pytest.mark.parametrize("eviction", Eviction)
def test_request_with_a_long_cached_prefix_runs_no_python_loop_over_its_blocks(eviction):
    pool = BlockPool(1 << 17, policy_of(eviction, 1 << 17, 600))
    keys = make_keys(0, 6258)
    serve(pool, keys[:6250], 0.0)
    num_cached, num_lines = count_lines(lambda pool: serve(pool, keys, 1.0), pool)
    assert num_cached == 6250
    assert num_lines < 1000


def test_new_pool_and_its_first_request_touch_about_as_many_pages_at_any_size(new_process):
    for eviction in Eviction:
        small = min(new_process.map(count_faults, [eviction] * 3, [1 << 12] * 3))
        large = min(new_process.map(count_faults, [eviction] * 3, [1 << 24] * 3))
        # One bit for each block of the large pool would be 512 pages.
        assert large < small + 200, eviction


def test_blocks_that_expire_together_are_evicted_over_several_calls():
    num_blocks = 1 << 15
    pool = BlockPool(num_blocks, policy_of(Eviction.TTL, num_blocks, 1.0))
    serve(pool, make_keys(0, num_blocks), 0.0)
    sizes = []
    while pool.next_deadline() is not None:
        pool.pass_time(2.0)
        sizes.append(len(pool.stored()))
    assert sizes == [24576, 16384, 8192, 0]
