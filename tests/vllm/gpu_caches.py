"""Allocates KV caches from GPU specs with vLLM's own allocator, on the CPU, and pickles what the connector makes of them.

Runs in vLLM's environment. The arguments are a model directory and the output file.
"""

import pickle
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import torch
from vllm import EngineArgs, SamplingParams
from vllm.v1 import kv_cache_interface as specs
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.kv_cache_manager import KVCacheManager
from vllm.v1.kv_cache_layout import KVCacheLayout
from vllm.v1.request import Request
from vllm.v1.worker.utils import allocate_kv_cache

from kvferry.keys import Fingerprint
from kvferry.workers.vllm.cache.rank import RankCache
from kvferry.workers.vllm.cache.specs import read_groups, read_layers
from kvferry.workers.vllm.shards import HeadShards
from kvferry.workers.vllm.topology import Topology
from tests.fakes.vllm_config import attention_layer
from tests.vllm.gpu_configs import CONFIGS, NUM_BLOCKS, PROMPT_LENGTHS, TOTAL_HEADS


def make_specs(config):
    """Return the cache spec of each layer on one tensor-parallel rank."""
    dtype = torch.bfloat16 if config.cache_dtype == "auto" else torch.uint8
    common = {"block_size": config.block, "dtype": dtype, "kv_quant_mode": specs.get_kv_quant_mode(config.cache_dtype)}
    heads = {"num_kv_heads": max(1, TOTAL_HEADS // config.tp), "head_size": 32, **common}
    full, sliding = partial(specs.FullAttentionSpec, **heads), partial(specs.SlidingWindowSpec, sliding_window=40, **heads)
    latent = partial(specs.MLAAttentionSpec, num_kv_heads=1, **common)
    indexer = latent(head_size=132, dtype=torch.uint8, kv_quant_mode=specs.KVQuantMode.NONE)
    state = specs.MambaSpec(
        block_size=config.block,
        shapes=((3, 40), (2, 8, 8)),
        dtypes=(torch.bfloat16, torch.float32),
        page_size_padded=full().page_size_bytes,
        mamba_cache_mode="align",
    )
    layers = {
        "dense": [full()] * 4,
        "mla": [latent(head_size=576)] * 4,
        "v3.2": [indexer, latent(head_size=576, state_content_bytes=656, cache_dtype_str="fp8_ds_mla")] * 4,
        "draft": [full()] * 3 + [full(num_kv_heads=2 * TOTAL_HEADS // config.tp, head_size=48)],
        "sliding": [sliding(), full()] * 2,
        "mixed groups": [sliding(), full(head_size=64)] * 2,
        "chunked": [specs.ChunkedLocalAttentionSpec(attention_chunk_size=32, **heads), full()] * 2,
        "gdn": [state, state, full()],
    }[config.model]
    return {f"model.layers.{number}.attn": spec for number, spec in enumerate(layers)}


def allocate_blocks(cache_config, groups, num_tokens):
    """Return the block tables that vLLM's scheduler allocates for receiving a prompt."""
    sizes = [group.kv_cache_spec.block_size for group in cache_config.kv_cache_groups]
    manager = KVCacheManager(cache_config, max_model_len=128, scheduler_block_size=max(sizes), hash_block_size=min(sizes))
    request = Request("r", [1] * num_tokens, SamplingParams(), None)
    manager.allocate_slots(request, 0, num_external_computed_tokens=groups.tokens(num_tokens), delay_cache_blocks=True)
    return manager.get_block_ids("r")


def build_engine(engine, config):
    layers = list(make_specs(config).items())
    engine.cache_config.cache_dtype, engine.cache_config.kv_cache_layout = config.cache_dtype, config.layout
    per_stage = len(layers) // config.pp
    stages = [dict(layers[first : first + per_stage]) for first in range(0, len(layers), per_stage)]
    with patch.object(type(engine), "num_prefill_lookahead_tokens", config.lookahead):
        cache_configs = kv_cache_utils.get_kv_cache_configs(engine, stages, [1 << 30] * config.pp)
    module = attention_layer("FLASH_ATTN")
    module._k_scale = torch.tensor(config.scale)
    engine.compilation_config.static_forward_context = modules = {name: module for name, _ in layers}
    kernel = [config.kernel_block] if config.kernel_block else None
    caches = [(each, allocate_kv_cache(each, "cpu", KVCacheLayout[config.layout], kernel)) for each in cache_configs]
    ranks = []
    for pp_rank, (cache_config, tensors) in enumerate(caches):
        raw = {name: tensor.view(torch.uint8) for name, tensor in tensors.items()}
        views = {name: (view.storage_offset(), tuple(view.shape), view.stride()) for name, view in raw.items()}
        names = [group.layer_names for group in cache_config.kv_cache_groups]
        for tp_rank in range(config.tp):
            topology = Topology(tp_rank, config.tp, pp_rank, config.pp)
            with patch("kvferry.workers.vllm.cache.rank.gather_stages", lambda *_: [read_layers(*c, modules) for c in caches]):
                cache = RankCache(engine, cache_config, tensors, topology)
            assert cache.format.layout.pool_bytes == cache_config.kv_cache_tensors[0].size, config
            fingerprint, _ = cache.build_fingerprints(Fingerprint("tiny", "1", "bfloat16"), HeadShards(tp_rank, config.tp))
            ranks.append(
                SimpleNamespace(topology=topology, format=cache.format, fingerprint=fingerprint, views=views, names=names)
            )
    scheduled = kv_cache_utils.generate_scheduler_kv_cache_config(cache_configs)
    groups = read_groups(scheduled)
    tables = {length: allocate_blocks(scheduled, groups, length) for length in PROMPT_LENGTHS}
    return SimpleNamespace(ranks=ranks, groups=groups, tables=tables)


if __name__ == "__main__":
    arguments = EngineArgs(model=sys.argv[1], max_model_len=128, num_gpu_blocks_override=NUM_BLOCKS, enforce_eager=True)
    vllm_config = arguments.create_engine_config()
    Path(sys.argv[2]).write_bytes(pickle.dumps({config: build_engine(vllm_config, config) for config in CONFIGS}))
