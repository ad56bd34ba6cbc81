"""Hands off SGLang's own pools in each published recipe's shape, and prints the outcomes. Runs in SGLang's environment."""

import json
import sys
import traceback
from functools import cache

import torch
from sglang.srt.disaggregation import utils
from sglang.srt.mem_cache.memory_pool import MLATokenToKVPool
from sglang.srt.runtime_context import get_context

from kvferry.workers.sglang.cache.description import describe_target
from tests.sglang.cache import state_pools as pools
from tests.sglang.cache.state_handoffs import Rank, hand_off
from tests.support.recipes import list_recipes

MAX_RANKS = 8  # The small recurrent states have this many heads.


def build_pools(kind, tp_size, dtype, page_size):
    """Return the pools of a model and of its MTP layer."""
    paged = {"dtype": dtype, "page_size": page_size, "size": 16 * page_size}
    match kind:
        case "full":
            return [pools.make_mha(tp_size, **paged) for _ in range(2)]
        case "window":
            return pools.make_window(tp_size, **paged), None
        case "mamba":
            return pools.make_linear(tp_size, pools.make_gdn_shape(tp_size, None), **paged), None
        case "mla":
            options = {"kv_lora_rank": 32, "qk_rope_head_dim": 8, "device": "cpu", "enable_memory_saver": False, **paged}
            return [MLATokenToKVPool(layer_num=count, **options) for count in (3, 1)]
        case "indexer":
            options = {"dtype": dtype, "kv_lora_rank": 512, "qk_rope_head_dim": 64, "kv_cache_dim": 656}
            return [pools.make_dsa(layer_num=count, **options) for count in (3, 1)]
        case "gdn":
            shape = pools.make_gdn_shape(tp_size)
            target = pools.make_linear(tp_size, shape, **paged)
            return target, pools.make_linear(tp_size, shape, mamba_pool=target.mamba_pool, full_attention_layer_ids=[0], **paged)
        case "compressed":
            target = pools.make_deepseek_v4()
            draft = pools.make_deepseek_v4(ratios=[0])
            target.full_to_swa_index_mapping = draft.full_to_swa_index_mapping = torch.zeros(1)
            return target, draft
    raise ValueError(kind)


@cache
def run(kind, tp_sizes, have_drafts, is_fp8, page_size):
    def build(tp_size, side):
        target, draft = build_pools(kind, tp_size, torch.float8_e4m3fn if is_fp8 else torch.bfloat16, page_size)
        return {"pool": target, "draft": draft if have_drafts[side] else None}

    prefill, decode = (Rank(0, size, **build(size, side)) for side, size in enumerate(tp_sizes))
    try:
        utils.check_state_wire(utils.state_wire(prefill.args), utils.state_wire(decode.args))
    except RuntimeError:
        assert decode.describe(describe_target) is None
        return "SGLang's own backends refuse it too"
    hand_off(kind, build, tp_sizes, sys.argv[1:])
    return "handed off"


def main():
    outcomes = {}
    for recipe in list_recipes("sglang"):
        sides = recipe.prefill, recipe.decode
        tp_sizes = tuple(min(each["tp"], MAX_RANKS) for each in sides)
        have_drafts = tuple("draft" in each for each in sides)
        try:
            outcomes[recipe.name] = run(recipe.kind, tp_sizes, have_drafts, "fp8" in recipe.decode, recipe.decode.get("block", 1))
        except Exception:  # noqa: BLE001 - The test reports it.
            outcomes[recipe.name] = traceback.format_exc()
    print(json.dumps(outcomes))


if __name__ == "__main__":
    with get_context().override_server_args(device="cpu"):
        main()
