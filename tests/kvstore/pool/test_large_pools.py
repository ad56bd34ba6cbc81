"""Counts what grows with a pool: its memory, its Python objects and the work of one call."""

import gc
import resource
import sys
from pathlib import Path

import pytest

from kvferry.kvstore.eviction import policy_of
from kvferry.kvstore.pool import BlockPool
from kvferry.transfer import native
from kvferry.types import Eviction
from tests.kvstore.pool.line_counts import count_lines
from tests.kvstore.pool.prompts import make_keys, serve

pytestmark = pytest.mark.skipif(native.DETAIL != "native core", reason="the native core is not in use")


def read_heap_bytes():
    return 1024 * int(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0])


def test_full_pool_keeps_no_python_object_per_block_after_many_evictions():
    num_blocks = 1 << 18
    gc.collect()
    heap_before = read_heap_bytes()
    objects_before = sys.getallocatedblocks()
    pool = BlockPool(num_blocks, policy_of(Eviction.ADAPTIVE, num_blocks, 0))
    for number in range(3 * num_blocks // 2 // 1024):
        serve(pool, make_keys(number, 1024), float(number))
    assert len(pool.stored()) > 0.99 * num_blocks
    assert (sys.getallocatedblocks() - objects_before) / num_blocks < 0.1
    assert (read_heap_bytes() - heap_before) / num_blocks < 200


@pytest.mark.parametrize("eviction", Eviction)
def test_request_with_a_long_cached_prefix_runs_no_python_loop_over_its_blocks(eviction):
    pool = BlockPool(1 << 17, policy_of(eviction, 1 << 17, 600))
    keys = make_keys(0, 6258)
    serve(pool, keys[:6250], 0.0)
    num_cached, num_lines = count_lines(lambda pool: serve(pool, keys, 1.0), pool)
    assert num_cached == 6250
    assert num_lines < 1000


@pytest.mark.parametrize("eviction", Eviction)
def test_new_pool_and_its_first_request_touch_about_as_many_pages_at_any_size(eviction):
    def count_faults(num_blocks):
        before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
        serve(BlockPool(num_blocks, policy_of(eviction, num_blocks, 600)), make_keys(0, 1024), 0.0)
        return resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before

    small, large = (min(count_faults(num_blocks) for _ in range(3)) for num_blocks in (1 << 12, 1 << 24))
    # The request touches about 250 pages of hash tables, which fault only if malloc has not recycled them. One bit for each
    # block of the large pool would be 512 pages.
    assert large < small + 400


def test_blocks_that_expire_together_are_evicted_over_several_calls():
    num_blocks = 1 << 15
    pool = BlockPool(num_blocks, policy_of(Eviction.TTL, num_blocks, 1.0))
    serve(pool, make_keys(0, num_blocks), 0.0)
    sizes = []
    while pool.next_deadline() is not None:
        pool.pass_time(2.0)
        sizes.append(len(pool.stored()))
    assert sizes == [24576, 16384, 8192, 0]
