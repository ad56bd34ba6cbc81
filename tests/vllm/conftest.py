"""These tests start real vLLMs with the interpreter that ``KVFERRY_VLLM_PYTHON`` names; ``make test-vllm`` installs one."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
import torch

from tests.support.tiny_models import tiny_llama, tiny_qwen3
from tests.vllm.support.engines import Pair, pair
from tests.vllm.support.installed import OTHER_PYTHON, PYTHON

PAIRS = {"llama": (tiny_llama, False), "qwen3": (tiny_qwen3, False), "llama as on a GPU": (tiny_llama, True)}


@pytest.fixture(scope="module", autouse=True)
def single_threaded_torch():
    """Compute reference tokens on one thread. OpenMP's threads spin while they wait for each other on a busy machine."""
    num_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(num_threads)


@pytest_asyncio.fixture(loop_scope="module", scope="module", params=PAIRS)
async def engines(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Pair]:
    """Two vLLMs with one tiny model, one to prefill, one to decode."""
    if not PYTHON:
        pytest.skip("needs vLLM: run make test-vllm")
    folder = tmp_path_factory.mktemp("engines")
    tiny, as_on_gpu = PAIRS[request.param]
    model = tiny(folder / "model", head_dim=32)  # vLLM's kernels for CPUs have none for 16
    python = OTHER_PYTHON if request.param == "qwen3" else PYTHON  # The older release has the V1 model runner.
    async with pair(python or PYTHON, model, folder, as_on_gpu=as_on_gpu) as both:
        yield both
