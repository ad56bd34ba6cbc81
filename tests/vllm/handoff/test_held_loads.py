"""What vLLM's scheduler and allocator do with the blocks of a failed direct load."""

import os
import pickle
import subprocess

import pytest

from tests.support.tiny_models import tiny_llama
from tests.vllm.cache.gpu_configs import TOTAL_HEADS
from tests.vllm.handoff.held_cases import DENSE, HELD_LOADS, WITHOUT_HOLDS
from tests.vllm.support.engines import ENVIRONMENT, preload_vllm
from tests.vllm.support.installed import PYTHON

pytestmark = [
    pytest.mark.slow,
    pytest.mark.vllm_ci,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]

STATUSES = {"recompute": "FINISHED_LENGTH_CAPPED", "fail": "FINISHED_ERROR", "abort": "FINISHED_ABORTED"}


@pytest.fixture(scope="module")
def played(tmp_path_factory):
    folder = tmp_path_factory.mktemp("held")
    model = tiny_llama(folder / "model", num_key_value_heads=TOTAL_HEADS)
    command = [preload_vllm(PYTHON), "-m", "tests.vllm.handoff.held_loads", model, folder / "out"]
    subprocess.run(command, env=os.environ | ENVIRONMENT, check=True)
    return pickle.loads((folder / "out").read_bytes())  # noqa: S301 (written above)


@pytest.mark.parametrize("case", [case for case in HELD_LOADS if case.holders], ids=str)
def test_blocks_of_a_failed_kv_load_are_not_reused_until_the_last_rank_releases_them(played, case):
    seen = played[case]
    assert seen.blocks
    assert seen.num_cached or case.config != DENSE, "a cached prefix must not make vLLM recompute in place"
    assert seen.used.isdisjoint(seen.blocks)
    assert seen.status == STATUSES[case.ending]
    assert seen.num_unavailable == [len(seen.blocks)] * len(case.holders) + [0]
    assert seen.is_awake == [True] * len(case.holders) + [False], "an idle engine steps until the release"
    assert seen.is_aborted_on_other_ranks == (0 in case.holders)


def test_vllm_reuses_the_blocks_of_a_failed_kv_load_unless_the_connector_reserves_them(played):
    assert played[WITHOUT_HOLDS].used >= set(played[WITHOUT_HOLDS].blocks)
