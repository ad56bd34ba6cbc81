"""Builds vLLM's configuration for a simulated engine, and has vLLM plan and allocate its KV cache."""

import copy
import json
from functools import cache, lru_cache
from itertools import product
from math import lcm
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import torch
from safetensors.torch import save_file
from vllm import EngineArgs
from vllm.config import KVEventsConfig, KVTransferConfig, LoRAConfig
from vllm.v1.core import kv_cache_utils

from kvferry.workers.vllm.topology import Topology
from tests.sim.vllm.model import VOCAB_SIZE, Model
from tests.sim.vllm.plan import ADAPTERS, MAX_UNITS
from tests.vllm.cache.gpu_caches import CONNECTOR, allocate, configure, plan_cache
from tests.vllm.cache.gpu_configs import TOTAL_HEADS
from tests.vllm.cache.gpu_layers import make_layers, make_modules

INITIAL_WEIGHTS = 1
_FILES = TemporaryDirectory(prefix="kvferry-sim-")
_COPIED = ("model", "cache", "parallel", "scheduler", "attention", "compilation")


def find_adapter(name):
    return str(Path(_FILES.name, name))


@cache
def _load_template():
    shape = {"hidden_size": 128, "intermediate_size": 8, "num_hidden_layers": 1, "max_position_embeddings": 1024}
    heads = {"num_attention_heads": TOTAL_HEADS, "num_key_value_heads": TOTAL_HEADS}
    config = {"architectures": ["LlamaForCausalLM"], "model_type": "llama", "vocab_size": VOCAB_SIZE, "dtype": "bfloat16"}
    Path(_FILES.name, "config.json").write_text(json.dumps(config | shape | heads))
    save_file({"weight": torch.tensor([INITIAL_WEIGHTS])}, Path(_FILES.name, "model.safetensors"))
    for name in ADAPTERS:
        Path(find_adapter(name)).mkdir()
        for file in ("adapter_config.json", "adapter_model.bin"):
            Path(find_adapter(name), file).write_text(name)
    return EngineArgs(model=_FILES.name, max_model_len=1024, enforce_eager=True, skip_tokenizer_init=True).create_engine_config()


def _copy_template(config):
    engine = copy.copy(_load_template())
    for name in _COPIED:
        setattr(engine, f"{name}_config", copy.copy(getattr(engine, f"{name}_config")))
    configure(engine, config)
    parallel = engine.parallel_config
    parallel.pipeline_parallel_size = config.pp
    parallel.prefill_context_parallel_size = config.pcp
    parallel.world_size = config.tp * config.pp * config.pcp
    return engine


def _plan(config, layers, num_blocks, max_tokens):
    engine = _copy_template(config)
    engine.cache_config.num_gpu_blocks_override = num_blocks
    engine.model_config.max_model_len = max_tokens
    return plan_cache(engine, config, layers)


@cache
def measure(config):
    """Return the fewest tokens that end on a block boundary in every group, and the number of blocks that they take."""
    groups = _plan(config, make_layers(config), 1000, 16)[0].kv_cache_groups
    sizes = [group.block_size * (config.dcp if group.dcp_sharded else 1) for group in groups]
    unit = lcm(*sizes)
    return unit, sum(unit // size if size > 4 else 1 for size in sizes)


@lru_cache(maxsize=256)
def open_cache(name, config, max_tokens, room):
    """Return the model of the engine ``name``, whose cache has ``room`` for that many of the longest requests.

    Allocating takes longer than a run, so runs share the memory.
    """
    layers = make_layers(config)
    (unit, num_blocks) = measure(config)
    scheduled, stages = _plan(config, layers, int((-(-max_tokens // unit) + 2) * num_blocks * room) + 1, max_tokens)
    ranks = []
    for pp_rank, pcp_rank, tp_rank in product(range(config.pp), range(config.pcp), range(config.tp)):
        topology = Topology(tp_rank, config.tp, pp_rank, config.pp, pcp_rank=pcp_rank, pcp_size=config.pcp, dcp_size=config.dcp)
        ranks.append((topology, stages[pp_rank], allocate(config, layers, stages[pp_rank])))
    modules = make_modules(config, layers)
    return SimpleNamespace(model=Model(config, layers, ranks), scheduled=scheduled, modules=modules, stages={})


def build_config(spec, plan, unit_tokens, kv_cache):
    """Return the ``VllmConfig`` of an engine, as it is after its KV cache has been planned."""
    engine = _copy_template(spec.config)
    groups = kv_cache.scheduled.kv_cache_groups
    engine.model_config.max_model_len = MAX_UNITS * unit_tokens
    engine.compilation_config.static_forward_context = kv_cache.modules
    engine.lora_config = LoRAConfig(max_loras=2) if plan.has_adapters else None
    engine.kv_events_config = KVEventsConfig(enable_kv_cache_events=spec.has_events, publisher="null")
    engine.num_hash_lookahead_tokens = spec.lookahead
    engine.kv_transfer_config = _build_transfer_config(spec, plan)

    scheduler = engine.scheduler_config
    caching = engine.cache_config
    scheduler.async_scheduling = spec.is_async
    scheduler.policy = spec.policy
    scheduler.max_num_batched_tokens = int(spec.step_units * unit_tokens)
    scheduler.max_num_seqs = spec.max_running
    scheduler.scheduler_reserve_full_isl = spec.reserves_prompts
    has_states = kv_cache.scheduled.has_mamba_layers
    caching.enable_prefix_caching = spec.has_prefix_cache or has_states
    caching.num_gpu_blocks = kv_cache.scheduled.num_blocks
    caching.enable_extensible_kv_cache = False
    caching.block_size = min(group.block_size for group in groups if group.prefix_cacheable)
    caching.prefix_match_unit = 8 if spec.has_partial_hits and has_states and spec.config.dcp == 1 else None
    sizes = kv_cache_utils.resolve_kv_cache_block_sizes(kv_cache.scheduled, engine)
    alignment = kv_cache_utils.resolve_cache_hit_alignment_tokens(kv_cache.scheduled, engine, *sizes)
    kv_cache.scheduled.hash_block_size = sizes[1]
    kv_cache.scheduled.cache_hit_alignment_tokens = alignment
    return engine


def _build_transfer_config(spec, plan):
    settings = {"socket_dir": spec.name, "reshard": spec.config.reshard, "load_seconds": 10, "keep_seconds": 12}
    ours = CONNECTOR | {"kv_role": spec.role, "kv_connector_extra_config": settings | {"staging_bytes": spec.staging_bytes}}
    if plan.sibling:
        other = {"kv_connector": plan.sibling, "kv_connector_module_path": "tests.sim.vllm.siblings", "kv_role": spec.role}
        other["kv_connector_extra_config"] = {"mamba_checkpoint_backoff": plan.seed % 4 == 0}
        children = [ours, other] if spec.is_listed_first else [other, ours]
        ours = {"kv_connector": "MultiConnector", "kv_role": spec.role, "kv_connector_extra_config": {"connectors": children}}
    if spec.has_checksums and hasattr(KVTransferConfig, "enable_kv_checksum"):
        ours = ours | {"enable_kv_checksum": True}
    return KVTransferConfig(**ours, engine_id=spec.name, kv_load_failure_policy="recompute")
