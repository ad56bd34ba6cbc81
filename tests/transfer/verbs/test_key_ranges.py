"""The memory windows that an RDMA target binds, at the sizes of real pools."""

import numpy as np
import pytest

GIB = 1 << 30
PAGE = 4096
MLX5_MAX_BIND = 2 * GIB


def plan(offsets, length, max_count):
    from kvferry.native._core import plan_key_ranges

    ranges = np.array(plan_key_ranges(np.array(offsets, np.uint64), np.full(len(offsets), length, np.uint64), max_count))
    assert len(ranges) <= max_count
    assert ranges[:, 1].max() <= MLX5_MAX_BIND
    return ranges


def assert_writable(ranges, offsets, length):
    """An initiator uses the last range that starts at or before a write."""
    starts, lengths = ranges[np.searchsorted(ranges[:, 0], offsets, "right") - 1].T
    assert ((starts <= offsets) & (offsets + length <= starts + lengths)).all()


def scatter(pool_bytes, num_tensors, num_blocks):
    blocks_per_tensor = pool_bytes // num_tensors // PAGE
    blocks = np.random.default_rng(1).choice(blocks_per_tensor, num_blocks, replace=False)
    return (np.arange(num_tensors)[:, None] * blocks_per_tensor + blocks).ravel() * PAGE


@pytest.mark.parametrize("pool_gib", [110, 480])
@pytest.mark.parametrize(("num_tensors", "num_blocks"), [(1, 2048), (27, 512), (160, 256)])
def test_scattered_blocks_are_covered_by_few_memory_windows_within_the_mlx5_size_limit(pool_gib, num_tensors, num_blocks):
    offsets = scatter(pool_gib * GIB, num_tensors, num_blocks)
    assert_writable(plan(offsets, PAGE, 256), offsets, PAGE)
    assert num_tensors == 1 or len(plan(offsets, PAGE, 1024)) <= 256


def test_memory_windows_of_evenly_spaced_pages_fit_the_mlx5_limit():
    offsets = np.arange(0, 110 * GIB, 8 << 20)
    assert_writable(plan(offsets, PAGE, 256), offsets, PAGE)


def test_long_range_split_over_several_memory_windows_is_writable_across_their_boundaries():
    assert_writable(plan([1], 7 * GIB, 256), np.arange(1, 7 * GIB - (1 << 20), 300_000), 1 << 20)


def test_rdma_memory_windows_expose_only_the_requested_pages_if_enough_windows_are_available():
    offsets = scatter(110 * GIB, 160, 6)
    assert plan(offsets, PAGE, 256)[:, 1].sum() > 30 * GIB
    assert plan(offsets, PAGE, 1024).tolist() == [[offset, PAGE] for offset in sorted(offsets)]


def test_smallest_gaps_between_memory_windows_are_merged_first():
    offsets = np.sort(scatter(GIB, 4, 100))
    gaps = np.sort(np.diff(offsets) - PAGE)
    assert plan(offsets, PAGE, 256)[:, 1].sum() == len(offsets) * PAGE + gaps[:-255].sum()
