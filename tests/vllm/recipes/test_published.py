"""Hands off the KV caches of the published vLLM recipes, with their backends and no connector setting, and compares the bytes.

Layers and blocks are scaled down. Data parallelism and MultiConnector do not change a rank's cache, and other tests run them.
"""

import math

import pytest

from tests.support.recipes import find_required_change, list_recipes
from tests.vllm.cache.gpu_allocation import allocate_with
from tests.vllm.cache.gpu_configs import Config
from tests.vllm.cache.gpu_handoffs import check_handoffs, find_router_mismatch
from tests.vllm.support.installed import PYTHON

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

MODELS = {
    "full": "dense",
    "window": "sliding",
    "mla": "mla",
    "indexer": "v3.2",
    "compressed": "v4",
    "replayed": "v4.1",
    "index-keys": "m3",
    "convolution": "inkling",
    "gdn": "gdn",
    "gdn-ring": "glm5",
    "kda": "kimi",
    "mamba": "mamba",
}
HYBRID_KV_HEADS = {"gdn": 2, "mamba": 2, "kda": 1, "gdn-ring": 1}
MAX_STATE_RANKS = 4  # The small recurrent states have this many heads.
STATE_TOKENS = 72  # A layer's whole state counts as the KV of this many tokens.


def build_config(kind, side):
    config = Config(
        MODELS[kind],
        "fp8" if "fp8" in side else "auto",
        tp=side["tp"],
        block=side.get("block", 64) // 4,
        layout="BLHNC" if kind in ("compressed", "replayed", "gdn-ring") else "LBHNC",
        backend=side.get("backend", ""),
        has_drafter="draft" in side,
        indexer=side.get("indexer", ""),
    )
    if kind in HYBRID_KV_HEADS:
        config = fit_block_to_state(config, HYBRID_KV_HEADS[kind])
    if "dcp" in side:  # The test's prompt must have a block on each rank.
        return config._replace(dcp=config.tp, interleave=1, block=16)
    return config


def fit_block_to_state(config, num_kv_heads):
    """Enlarge the block until a rank's KV page can hold its state, as vLLM's ``_align_hybrid_block_size`` does.

    The state shrinks with every further rank, but the page only while there are heads to divide. The backends that the recipes
    name split such a block for their kernels. FlashAttention and Triton do not, so the kernel blocks differ too.
    """
    tp_size = min(config.tp, MAX_STATE_RANKS)
    num_tokens = STATE_TOKENS * min(tp_size, num_kv_heads) / tp_size
    block = config.block * math.ceil(num_tokens / config.block)
    return config._replace(tp=tp_size, block=block, kernel_block=16 if config.backend else 0, dim_first=True)


PAIRS = {(build_config(each.kind, each.prefill), build_config(each.kind, each.decode)): each for each in list_recipes("vllm")}


@pytest.fixture(scope="module")
def allocated(tmp_path_factory):
    return allocate_with(PYTHON, tmp_path_factory.mktemp("caches"), [config for pair in PAIRS for config in pair])


@pytest.mark.parametrize("pair", PAIRS, ids=[recipe.name for recipe in PAIRS.values()])
async def test_recipe_hands_off_or_the_router_names_what_to_change(allocated, tmp_path_factory, caplog, pair):
    prefill, decode = (allocated[config] for config in pair)
    if flag := find_required_change(PAIRS[pair]):
        assert find_router_mismatch(prefill, decode).hint == f"Start both with the same {flag}."
    else:
        await check_handoffs(prefill, decode, tmp_path_factory.mktemp("pair"), caplog, may_reshard=True)
