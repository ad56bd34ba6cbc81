"""A rank's copies and pinning on the real driver. ``make test-cuda`` rehearses them on the stand-in."""

import importlib
from contextlib import closing

import pytest
import torch

from kvferry.cli.checks import gpu
from kvferry.cli.checks.row import CheckState
from kvferry.kvstore.arena import create_arena
from kvferry.workers.device.adapters import open_device
from kvferry.workers.device.copier import Copier
from tests.vllm.gpu.copy_checks import check_many_descriptors, check_refused_pinning, check_round_trip
from tests.vllm.gpu.servers import HAS_GPU

pytestmark = pytest.mark.skipif(not HAS_GPU, reason="needs a GPU")


@pytest.fixture(autouse=True)
def _load_operators():
    importlib.import_module("vllm._custom_ops")
    yield
    torch.cuda.empty_cache()


def test_doctor_passes():
    rows = gpu.examine()
    print(*(f"{row.what}: {row.why}" for row in rows), sep="\n")
    assert [row for row in rows if row.state is not CheckState.OK and "GPUDirect" not in row.what] == []


def test_batch_of_50000_descriptors():
    check_many_descriptors("cuda", 50_000)


def test_memory_that_cannot_be_pinned():
    check_refused_pinning("cuda")


def test_pinning_during_a_graph_capture():
    cache = torch.zeros(256, 4, 64 << 10, dtype=torch.uint8, device="cuda")
    graph = torch.cuda.CUDAGraph()
    with closing(create_arena(cache.nbytes, None)) as arena, closing(Copier(open_device(cache))) as copier:
        with torch.cuda.graph(graph):
            cache.add_(1)
            assert copier.pin(arena.array)
            copier.unpin(arena.array)
            assert copier.pin(arena.array)
            cache.add_(1)
        graph.replay()
        assert (cache == 2).all()
        check_round_trip(copier, cache, arena.array[: cache.nbytes].reshape(cache.shape))
