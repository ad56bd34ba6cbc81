"""The decisions of a growing store, against the pages that a layout really uses and against modelled hosts."""

from dataclasses import replace
from random import Random

import numpy as np
import pytest

from kvferry.kvstore.growth import Stripes, count_room, list_ranges
from kvferry.kvstore.machine_memory import read_limits
from kvferry.layout import CROSS_LAYER, FUSED, NHD, Axis, DType, Layout
from tests.kvstore.modelled_hosts import make_host

PAGE = 4096
MIB = 1 << 20
GIB = 1 << 30
HEAD_MAJOR = (Axis.HEAD, Axis.BLOCK, Axis.LAYER, Axis.TOKEN, Axis.TENSOR)
LLAMA_70B = Layout(layers=80, tensors=2, heads=8, head_dim=128, dtype=DType.BFLOAT16, block_tokens=16)


def find_block_of_each_byte(layout):
    if layout.layer_dims:
        per_block = [layout.tensors * layout.block_tokens * layout.heads * layout.layer_dims[each] for each in layout.layer_order]
        return np.concatenate([np.repeat(np.arange(layout.blocks), nbytes) for nbytes in per_block])
    return np.indices(layout.pool_shape)[layout.order.index(Axis.BLOCK)].ravel()


@pytest.mark.parametrize("order", [NHD, FUSED, CROSS_LAYER, HEAD_MAJOR, "layer_dims"])
@pytest.mark.parametrize(("head_dim", "num_pages"), [(3, 1), (100, 37), (1024, 200)])
def test_usable_blocks_have_all_their_pages_and_little_else(order, head_dim, num_pages):
    layout = Layout(3, 2, 2, head_dim, DType.UINT8, 2, order=FUSED if order == "layer_dims" else order)
    if order == "layer_dims":
        layout = replace(layout, layer_dims=(1, head_dim, 2), layer_order=(2, 0, 1))
    layout = layout.sized(num_pages * PAGE)
    blocks = find_block_of_each_byte(layout)
    stripes = Stripes(layout, num_pages * PAGE, PAGE)
    for wanted in range(1, layout.blocks + 1):
        ends = stripes.find_ends(wanted)
        is_backed = np.zeros(num_pages * PAGE, bool)
        for each in list_ranges(stripes.empty, ends):
            assert each.start % PAGE == each.stop % PAGE == 0
            is_backed[each.start : each.stop] = True
        num_usable = stripes.count_blocks(ends)
        assert num_usable >= wanted
        assert is_backed[: len(blocks)][blocks < num_usable].all()
        if wanted < layout.blocks:
            assert is_backed.sum() <= wanted * layout.block_bytes + 2 * PAGE * len(ends)
    assert is_backed.all()


@pytest.mark.parametrize("order", [NHD, CROSS_LAYER, HEAD_MAJOR])
def test_terabyte_starts_with_64_mebibytes_and_needs_few_registrations(order):
    stripes = Stripes(replace(LLAMA_70B, order=order).sized(1 << 40), 1 << 40, PAGE)
    registered = reserved = stripes.empty
    num_ranges = 0
    assert stripes.count_bytes(stripes.plan_step(reserved, 1 << 40)) < 70 * MIB
    while reserved != stripes.full:
        reserved = stripes.plan_step(reserved, 1 << 40)
        if stripes.should_register(registered, reserved, is_wanted=False):
            num_ranges += len(list_ranges(registered, reserved))
            registered = reserved
    assert registered == stripes.full
    assert num_ranges < 3000


def grow_together(root, capacities, random, *, is_auto=True, others=0, **host):
    """Return the GiB that stores on a host of 1,024 end with. Each decides a step before the others' steps have taken memory."""
    stripes = [Stripes(None, capacity * GIB, PAGE) for capacity in capacities]
    reserved = [each.empty for each in stripes]
    while True:
        taken = [each.count_bytes(ends) for each, ends in zip(stripes, reserved, strict=True)]
        in_bytes = {name: size * GIB for name, size in {"total": 1024, "shared": 0, **host}.items()}
        in_bytes["shared"] += sum(taken)
        available = in_bytes["total"] - in_bytes.get("huge", 0) - in_bytes["shared"] - others * GIB
        assert available > 0
        limits = read_limits(root=make_host(root, available=available, num_gpus=0, unit=1, **in_bytes))
        rooms = [count_room(limits, size * GIB, own, is_auto=is_auto) for size, own in zip(capacities, taken, strict=True)]
        steps = [each.plan_step(ends, room.nbytes) for each, ends, room in zip(stripes, reserved, rooms, strict=True)]
        if all(step in (None, ends) for step, ends in zip(steps, reserved, strict=True)):
            return [nbytes / GIB for nbytes in taken]
        reserved = [step if step and random.random() < 0.8 else ends for step, ends in zip(steps, reserved, strict=True)]


@pytest.fixture
def grow(tmp_path, run_seed, monkeypatch):
    monkeypatch.setattr("kvferry.kvstore.growth._FIRST_STEP_BYTES", 16 * GIB)  # Large steps are quicker, and no easier.
    monkeypatch.setattr("kvferry.kvstore.growth._MAX_STEP_BYTES", 16 * GIB)
    return lambda capacities, **host: grow_together(tmp_path, capacities, Random(run_seed), **host)


def test_three_stores_for_one_gpu_end_at_half_of_the_host(grow):
    sizes = grow([512] * 3)
    assert 511 < sum(sizes) < 513
    assert min(sizes) > 100


def test_stores_of_eight_gpus_each_get_their_share(grow):
    assert min(grow([64] * 8, others=200)) > 63.9


def test_late_store_adds_little_to_a_half_that_is_taken(grow):
    assert 15 < grow([512], shared=512)[0] <= 16
    assert 7 < grow([256], huge=512, free_huge=0)[0] <= 8


def test_automatic_stores_leave_the_last_quarter_to_the_engines(grow):
    assert 160 < sum(grow([64] * 8, others=600)) < 192  # 168 are spare, and each may take a sixteenth of what it finds.


def test_store_of_a_given_size_takes_it_if_it_fits_and_else_leaves_an_eighth(grow):
    assert grow([1000], is_auto=False) == [1000]
    assert 890 < grow([2000], is_auto=False)[0] < 896
    assert 900 < sum(grow([900] * 3, is_auto=False)) < 1000
