"""Projections and their comparison, against distances that are computed from the whole pages."""

import json
import math

import numpy as np
import pytest
import torch

from kvferry.common.protocol.audits import PARAM, Action, Order
from kvferry.common.protocol.sketches import Part
from kvferry.router.api.keys import hash_key
from kvferry.workers.audit.host import describe_host, find_port_rate
from kvferry.workers.audit.keeper import Keeper
from kvferry.workers.audit.orders import read_order
from kvferry.workers.audit.projection import choose_blocks, decode_scaled_latent, project
from tests.fakes.sketch_errors import measure_max_error


def draw(seed, *shape):
    return torch.randn(shape or (3, 6, 4, 250), generator=torch.Generator().manual_seed(seed))  # layers, blocks, heads, content


def sketch(kv, num_ranks=1):
    """Return the parts as the router receives them."""
    parts = [
        Part(f"layer {9 + layer}", "keys", rank, rank * pages.shape[1], 16, tuple(range(len(pages))), project(pages).numpy())
        for layer, heads in enumerate(kv)
        for rank, pages in enumerate(heads.chunk(num_ranks, 1))
    ]
    return [Part.decode(json.loads(json.dumps(part.encode()))) for part in parts]


def test_projections_of_kv_pages_preserve_their_distances():
    pages = draw(0, 4000, 1, 1001) + 3
    noise = draw(1, 4000, 1, 1001) + 0.5
    estimates = (project(pages + noise) - project(pages))[..., :-1].square().sum(-1) / noise.square().sum(-1)
    assert 0.7 < estimates.mean() < 1.3
    assert estimates.sqrt().min() > 0.2


@pytest.mark.parametrize("seed", range(20))
def test_sketch_shows_one_corrupt_kv_page_even_if_the_reference_has_another_tp_size(seed):
    rng = np.random.default_rng(seed)
    kv = draw(seed) * 10.0 ** (seed % 9 - 4)
    served = (kv * (1 + 0.02 * draw(100 + seed))).bfloat16()
    assert measure_max_error(sketch(served, 2), sketch(kv, 4)) <= 0.2
    layer, block, head = map(int, rng.integers(kv.shape[:3]))
    served[layer, block, head] = (0, math.nan, math.inf, kv[layer, block - 1, head], kv[layer, block, head - 1])[seed % 5]
    assert measure_max_error(sketch(served, 2), sketch(kv, 4)) > 0.2


def test_audit_decodes_scaled_mla_latents():
    tiles = draw(0, 5, 4, 128) * draw(1, 5, 4, 1)
    rope = draw(2, 5, 64).bfloat16()
    scales = tiles.abs().amax(-1, keepdim=True) / 448
    rows = torch.cat([each.flatten(1).view(torch.uint8) for each in ((tiles / scales).to(torch.float8_e4m3fn), scales, rope)], 1)
    assert torch.allclose(decode_scaled_latent(rows), torch.cat((tiles.flatten(1), rope), 1), rtol=0.07, atol=1e-3)


def test_audit_sample_of_a_long_prompt_includes_its_start_and_end():
    assert choose_blocks(range(3, 259), 1) == tuple(range(3, 259))
    chosen = choose_blocks(range(3, 5000), 1)
    assert (len(set(chosen)), chosen[0], chosen[-1]) == (256, 3, 4999)
    assert chosen == choose_blocks(range(3, 5000), 1) != choose_blocks(range(3, 5000), 2)


@pytest.mark.parametrize(
    ("variables", "accepted"),
    [
        ({}, None),
        ({"KVFERRY_ADMIN_KEY": " ", "KVFERRY_AUDIT_KEY": " "}, None),
        ({"KVFERRY_ADMIN_KEY": "admin\n"}, hash_key("admin").hex()),
        ({"KVFERRY_ADMIN_KEY": "admin", "KVFERRY_AUDIT_KEY": "audit\n"}, "audit"),
    ],
)
def test_engine_accepts_only_audit_requests_that_are_signed_with_its_key(monkeypatch, variables, accepted):
    for name in ("KVFERRY_ADMIN_KEY", "KVFERRY_AUDIT_KEY"):
        monkeypatch.setenv(name, variables.get(name, ""))
    order = Order(Action.SKETCH, "id")
    for key in ("", hash_key("").hex(), "admin", hash_key("admin").hex(), "audit"):
        assert read_order({PARAM: order.encode(key)}) == (order if key == accepted else None)
    changes = ({"action": "collect"}, {"action": "other"}, {"id": "\ud800"}, {"signature": "é"}, {"signature": None})
    changed = ({PARAM: order.encode(accepted or "") | change} for change in changes)
    assert not any(map(read_order, (None, {}, {PARAM: []}, {PARAM: {"action": "sketch", "id": "id"}}, *changed)))


def test_kept_audit_results_are_limited_in_number_and_expire():
    now = 0.0
    keeper = Keeper(lambda: now)
    for number in range(40):
        keeper.put(str(number), number)
    assert [keeper.take(name) for name in ("7", "8", "8")] == [None, 8, None]
    now = 601.0
    keeper.expire()
    assert keeper.get("39") is None


def test_host_description_has_the_gpu_nic_and_driver_but_no_identifiers(tmp_path):
    files = {
        "proc/driver/nvidia/gpus/0000:1b:00.0/information": "Model: \t NVIDIA H100\nUUID: GPU-1f\nVideo BIOS: \t 96.00.74\n",
        "sys/module/nvidia/version": "570.86\n",
        "sys/class/infiniband/mlx5_0/hca_type": "MT4129\n",
        "sys/class/infiniband/mlx5_0/fw_ver": "28.39.1002\n",
        "sys/class/infiniband/mlx5_0/ports/1/state": "4: ACTIVE\n",
        "sys/class/infiniband/mlx5_0/ports/1/rate": "200 Gb/sec (4X HDR)\n",
        "sys/class/infiniband/mlx5_0/ports/2/state": "1: DOWN\n",
        "sys/class/infiniband/mlx5_0/ports/2/rate": "400 Gb/sec (4X NDR)\n",
        "usr/lib/x86_64-linux-gnu/libibverbs.so.1.14.50.0": "",
    }
    assert find_port_rate(tmp_path) == 0
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    expected = {"GPU": "1 x NVIDIA H100", "GPU driver": "570.86", "NIC firmware": "1 x 28.39.1002", "rdma-core": "50.0"}
    assert expected.items() <= describe_host(tmp_path).items()
    assert "GPU-1f" not in str(describe_host(tmp_path))
    assert find_port_rate(tmp_path) == 25e9
