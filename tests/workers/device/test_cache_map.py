from dataclasses import replace

import numpy as np
import pytest
import torch

from kvferry.handoff import PagesReady
from kvferry.layout import CROSS_LAYER, FUSED, HND, Axis, DType, Layout
from kvferry.transfer.plan import plan
from kvferry.workers.device.base import HostDevice
from kvferry.workers.device.cache_map import find_addresses, map_cache
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.pages import view_host_memory, view_pages
from kvferry.workers.handoff.direct.pattern import Pattern, make_pattern

LAYOUT = Layout(3, 2, 2, 8, DType.FLOAT16, 4, 5)
LAYERS = 3
TENSORS = 2
BLOCKS = 5
PAGE = LAYOUT.page_bytes
UNEVEN = replace(LAYOUT, order=FUSED, layer_dims=(8, 4, 6), layer_order=(2, 0, 1))


def randomize(*shape):
    return np.random.default_rng(shape).integers(0, 256, shape, np.uint8)


def split(array):
    return [array[layer][tensor] for layer in range(LAYERS) for tensor in range(TENSORS)]


CACHES = {
    "a tensor each": lambda: ([randomize(BLOCKS, PAGE) + number for number in range(6)], LAYOUT, 6),
    "torch, a tensor each": lambda: ([torch.from_numpy(randomize(BLOCKS, PAGE)) + number for number in range(6)], LAYOUT, 6),
    "one array": lambda: (split(randomize(LAYERS, TENSORS, BLOCKS, PAGE)), LAYOUT, 1),
    "torch, one array": lambda: (split(torch.from_numpy(randomize(LAYERS, TENSORS, BLOCKS, PAGE))), LAYOUT, 1),
    "K before V": lambda: (split(randomize(TENSORS, LAYERS, BLOCKS, PAGE).swapaxes(0, 1)), LAYOUT, 1),
    "block-major": lambda: (split(randomize(BLOCKS, LAYERS, TENSORS, PAGE).transpose(1, 2, 0, 3)), LAYOUT, 1),
    "K and V interleaved": lambda: (split([randomize(BLOCKS, TENSORS, PAGE).swapaxes(0, 1) for _ in range(3)]), LAYOUT, 3),
    "fused": lambda: (view_pages(randomize(LAYOUT.pool_bytes), fused := replace(LAYOUT, order=FUSED)), fused, 1),
    "uneven layers": lambda: (view_pages(randomize(UNEVEN.pool_bytes), UNEVEN), UNEVEN, 1),
}


def copy_between(source, source_blocks, target, target_blocks):
    copies = plan(source.layout, source_blocks, target.layout, target_blocks)
    addresses = []
    for cache, offsets in ((source, copies.src_offsets), (target, copies.dst_offsets)):
        first, last = (np.searchsorted(cache.pieces.offsets, each, "right") for each in (offsets, offsets + copies.lengths - 1))
        assert (first == last).all(), "an extent crosses pieces"
        addresses.append(find_addresses(cache.pieces.offsets, cache.addresses, offsets).tolist())
    for from_address, to_address, size in zip(*addresses, copies.lengths.tolist(), strict=True):
        view_host_memory(to_address, (size,))[:] = view_host_memory(from_address, (size,))


@pytest.mark.parametrize("name", CACHES)
def test_transfer_plan_between_two_caches_copies_the_right_pages(name):
    pages, layout, num_allocations = CACHES[name]()
    zeros = [np.zeros(tuple(each.shape), np.uint8) for each in pages]
    source = map_cache(HostDevice(), pages, layout)
    target = map_cache(HostDevice(), zeros, layout)
    assert len(source.allocations) == num_allocations + 1
    assert (source.pieces.offsets + source.pieces.sizes).tolist() == [*source.pieces.offsets[1:], source.layout.pool_bytes]
    assert all(start + size <= len(source.allocations[number]) for _, size, number, start in zip(*source.pieces, strict=True))
    copy_between(source, range(BLOCKS), target, [3, 4, 0, 1, 2])
    for before, after in zip(pages, zeros, strict=True):
        np.testing.assert_array_equal(after[[3, 4, 0, 1, 2]], np.asarray(before))


@pytest.mark.parametrize("name", CACHES)
def test_known_byte_pattern_passes_verification_after_a_copy_between_kv_caches(name):
    pages, layout, _ = CACHES[name]()
    copier = Copier(HostDevice())
    event = HostDevice().record_event()
    source = map_cache(copier.device, pages, layout)
    target = map_cache(copier.device, [np.ones(tuple(each.shape), np.uint8) for each in pages], layout)
    Pattern(copier, source).write_spare().result()
    pattern = Pattern(copier, target)

    def count_wrong():
        download, count = pattern.read(2, event)
        download.result()
        return count()

    copy_between(source, [source.spare], target, [2])
    assert count_wrong() == 0
    pattern.clear(2, event).result()
    assert count_wrong() == layout.block_bytes
    copier.close()


@pytest.mark.parametrize("order", [HND, FUSED, CROSS_LAYER])
def test_self_test_pattern_still_matches_after_resharding_to_another_kv_layout(order):
    whole = replace(LAYOUT, blocks=1)
    part = replace(whole, order=order, heads=1, tp_size=2, tp_rank=1, layers=2, first_layer=1, block_tokens=8)
    copies = plan(whole, [0, 0], part, [0], PagesReady(1, 2, 0, 8))
    source = make_pattern(whole)
    received = np.zeros(part.block_bytes, np.uint8)
    for first, to, size in zip(copies.src_offsets, copies.dst_offsets, copies.lengths, strict=True):
        received[to : to + size] = source[first : first + size]
    np.testing.assert_array_equal(received, make_pattern(part))


def test_self_test_pattern_differs_between_layers_and_heads_and_is_finite():
    rows = make_pattern(LAYOUT).reshape(-1, LAYOUT.row_bytes)
    assert len(np.unique(rows, axis=0)) == LAYERS * LAYOUT.size(Axis.HEAD)
    assert rows.all()
    assert np.isfinite(rows.view(np.float16)).all()


@pytest.mark.parametrize(
    ("pages", "cause"),
    [([randomize(BLOCKS, 2 * PAGE)[:, :PAGE] for _ in range(6)], "gaps"), ([randomize(BLOCKS, PAGE)] * 6, "share")],
)
def test_cache_that_matches_no_pool_layout_is_refused(pages, cause):
    with pytest.raises(ValueError, match=cause):
        map_cache(HostDevice(), pages, LAYOUT)
