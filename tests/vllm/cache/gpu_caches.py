"""Allocates KV caches from GPU specs with vLLM's own allocator, on the CPU, and pickles what the connector makes of them.

Runs in vLLM's environment. The arguments are a model directory, and a file of pickled configurations, which it overwrites.
"""

import inspect
import pickle
import sys
from contextlib import ExitStack
from functools import partial
from itertools import product
from math import gcd, lcm
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import torch
from vllm import EngineArgs, SamplingParams
from vllm.config import KVTransferConfig
from vllm.v1.attention.backends.registry import AttentionBackendEnum, MambaAttentionBackendEnum
from vllm.v1.attention.backends.utils import resolve_kv_cache_layout
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.kv_cache_manager import KVCacheManager
from vllm.v1.kv_cache_layout import KVCacheLayout
from vllm.v1.request import Request
from vllm.v1.worker.utils import allocate_kv_cache

from kvferry.keys import Fingerprint
from kvferry.workers.session.sharing import Share
from kvferry.workers.vllm.cache.rank import RankCache, read_groups
from kvferry.workers.vllm.connector import KvferryConnector
from kvferry.workers.vllm.identity.fingerprint import list_kv_settings
from kvferry.workers.vllm.topology import Topology
from tests.vllm.cache.gpu_configs import NUM_BLOCKS, PROMPT_LENGTHS, Config
from tests.vllm.cache.gpu_layers import HAS_MANAGERS, get_spec, make_layers, make_module, make_modules

try:
    from vllm.v1.core import kv_cache_planning as planning
except ImportError:
    planning = kv_cache_utils

CONNECTOR = {"kv_connector": "KvferryConnector", "kv_connector_module_path": KvferryConnector.__module__, "kv_role": "kv_both"}


def get_traits(group):
    """Return the object that has a group's ``block_size``, ``dcp_sharded`` and ``prefix_cacheable``."""
    return group if HAS_MANAGERS else group.kv_cache_spec


def configure(engine, config):
    parallel = engine.parallel_config
    cache = engine.cache_config
    cache.cache_dtype = config.cache_dtype
    cache.kv_cache_layout = config.layout
    cache.block_size = config.block
    parallel.tensor_parallel_size = config.tp
    parallel.decode_context_parallel_size = config.dcp
    parallel.cp_kv_cache_interleave_size = config.interleave or config.block
    engine.attention_config.hisparse_config = engine.kv_transfer_config = None
    engine.attention_config.indexer_kv_dtype = config.indexer.replace("fp4", "mxfp4") or "auto"
    if config.hisparse:
        from vllm.config.attention import HiSparseConfig

        engine.attention_config.hisparse_config = HiSparseConfig()
        extra = {"host_pool_gib": NUM_BLOCKS * 3 * 64 * 576 * 2 / 2**30}
        engine.kv_transfer_config = KVTransferConfig("HiSparseConnector", kv_role="kv_both", kv_connector_extra_config=extra)


def plan_cache(engine, config, layers):
    """Return the ``KVCacheConfig`` of the scheduler, and that of each pipeline stage."""
    stages = [{name: layers[name].declared for name in map(str, names)} for names in np.array_split(list(layers), config.pp)]
    arguments = [engine, stages, [1 << 30] * config.pp]
    with ExitStack() as stack:
        stack.enter_context(patch.object(type(engine), "num_prefill_lookahead_tokens", config.lookahead))
        if config.hisparse:  # Only GPU platforms can answer this.
            stack.enter_context(patch("vllm.v1.hisparse.layout.use_shared_hisparse_host_pool", return_value=False))
        if hasattr(planning, "plan_kv_cache"):
            stack.enter_context(patch.object(engine.parallel_config, "pipeline_parallel_size", config.pp))
            return planning.plan_kv_cache(*arguments, planning.get_global_kv_cache_groups(engine, stages))
        if "global_kv_cache_groups" in inspect.signature(planning.get_kv_cache_configs).parameters:
            arguments.append(planning.get_global_kv_cache_groups(engine, stages))
        planned = planning.get_kv_cache_configs(*arguments)
        return kv_cache_utils.generate_scheduler_kv_cache_config(planned), planned


def allocate(config, layers, cache_config):
    groups = cache_config.kv_cache_groups
    kernel = [min(config.kernel_block, get_traits(group).block_size) for group in groups] if config.kernel_block else None
    if kernel:  # States are not split.
        states = {name for name, layer in layers.items() if layer.content == "state"}
        kernel = [
            config.block if any(name in states for name in group.layer_names) else size
            for size, group in zip(kernel, groups, strict=True)
        ]
    if config.hisparse:
        from vllm.v1.hisparse.binding import allocate_hisparse_kv_caches

        pool = SimpleNamespace(allocate=lambda size: torch.zeros(size, dtype=torch.int8))
        return allocate_hisparse_kv_caches(cache_config, "cpu", KVCacheLayout[config.layout], kernel, pool)
    return allocate_kv_cache(cache_config, "cpu", KVCacheLayout[config.layout], kernel)


def allocate_blocks(config, cache_config, groups, num_tokens):
    """Return the block tables that vLLM's scheduler allocates for receiving a prompt."""
    traits = [get_traits(group) for group in cache_config.kv_cache_groups]
    sizes = [each.block_size * (config.dcp if each.dcp_sharded else 1) for each in traits]
    hashed = gcd(*(size for size, each in zip(sizes, traits, strict=True) if each.prefix_cacheable))
    manager = KVCacheManager(
        cache_config, 128, scheduler_block_size=lcm(*sizes), hash_block_size=hashed, dcp_world_size=config.dcp
    )
    if config.hisparse:
        from vllm.v1.hisparse.coordinator import get_hisparse_coordinator

        get_hisparse_coordinator(manager, import_step_tokens=0, num_reprefillable_tokens=0)
    request = Request("r", [1] * num_tokens, SamplingParams(), None)
    assert manager.allocate_slots(request, 0, num_external_computed_tokens=groups.tokens(num_tokens), delay_cache_blocks=True)
    return manager.get_block_ids("r")


def open_ranks(engine, config, stages):
    """Return each rank's ``RankCache`` in both formats, with the exchange between pipeline stages done in this process."""
    gathered = {}

    def open_rank(pp_rank, pcp_rank, tp_rank):
        def gather(own, _):
            gathered[pp_rank] = own
            if len(gathered) < config.pp:
                raise StopIteration
            return [gathered[stage] for stage in range(config.pp)]

        topology = Topology(tp_rank, config.tp, pp_rank, config.pp, pcp_rank=pcp_rank, pcp_size=config.pcp, dcp_size=config.dcp)
        with patch("kvferry.workers.vllm.cache.rank.gather_stages", gather):
            cache = RankCache(engine, *stages[pp_rank], topology, reshard=config.reshard)
            return topology, cache, cache.find_resharded()

    for pp_rank in range(config.pp):
        try:
            open_rank(pp_rank, 0, 0)
        except StopIteration:
            continue
    return [open_rank(*ranks) for ranks in product(range(config.pp), range(config.pcp), range(config.tp))]


def describe_layers(layers, cache_config, tensors, memory):
    """Return how vLLM sees each layer of a stage, as bytes in the concatenated allocations."""
    described = {}
    for number, group in enumerate(cache_config.kv_cache_groups):
        for name in layers.keys() & group.layer_names:
            view = tensors[name].view(torch.uint8)
            traits = get_traits(group)
            described[name] = SimpleNamespace(
                view=(memory.find_offset(view), tuple(view.shape), view.stride()),
                group=number,
                content=layers[name].content,
                block_tokens=traits.block_size,
                tokens_per_row=max(1, getattr(get_spec(layers[name].declared), "tokens_per_state", 1)),
                is_dcp_sharded=traits.dcp_sharded,
                is_cached=traits.prefix_cacheable,
            )
    return described


def resolve_layout(engine, layers, supported=("LBNHC", "LBHNC", "BLHNC"), connector=CONNECTOR):
    """Return the layout that vLLM chooses on a GPU, where the backends support ``supported``."""
    with (
        patch.object(engine.cache_config, "kv_cache_layout", None),
        patch.object(engine, "kv_transfer_config", KVTransferConfig(**connector)),
        patch.object(KvferryConnector, "is_on_gpu", return_value=True),
    ):
        return resolve_kv_cache_layout(engine, [list(supported)], [layer.declared for layer in layers.values()]).name


def resolve_layouts(engine):
    """Return the layouts of a dense model in settings that rule out a block-major cache."""
    configure(engine, Config())
    resolve = partial(resolve_layout, engine, make_layers(Config()))
    several = CONNECTOR | {"kv_connector": "MultiConnector", "kv_connector_module_path": None}
    resolved = {
        "backend": resolve(supported=("LBNHC", "LBHNC")),
        "MultiConnector": resolve(connector=several | {"kv_connector_extra_config": {"connectors": [CONNECTOR]}}),
    }
    with patch.object(engine.cache_config, "user_specified_block_size", True):
        return resolved | {"kernel blocks": resolve_layout(engine, make_layers(Config(block=128)))}


def describe_ranks(engine, config, layers, stages):
    ranks = []
    for topology, cache, resharded in open_ranks(engine, config, stages):
        memory = cache.find_memory()
        assert cache.is_packed or cache.format.layout.pool_bytes == memory.nbytes, config
        base = Fingerprint("tiny", "1", "bfloat16")
        fingerprint = cache.build_fingerprint(base)
        share = cache.store_layout and Share.fit(cache.store_layout, topology.num_store_ranks)
        ranks.append(
            SimpleNamespace(
                topology=topology,
                format=cache.format,
                model=cache.model,
                is_packed=cache.is_packed,
                fingerprint=fingerprint,
                stored=share and (share, *cache.describe_store(base, share)),
                resharded=resharded
                and SimpleNamespace(
                    layout=resharded.format.layout, model=resharded.model, fingerprint=resharded.build_fingerprint(base)
                ),
                order=memory.order,
                sizes=[len(buffer) for buffer in memory.buffers],
                layers=describe_layers(layers, *stages[topology.pp_rank], memory),
            )
        )
    return ranks


def build_engine(engine, config):
    configure(engine, config)
    layers = make_layers(config)
    scheduled, planned = plan_cache(engine, config, layers)
    stages = [(each, allocate(config, layers, each)) for each in planned]
    # The formats in vllm_caches.json were recorded with this backend in every layer.
    engine.compilation_config.static_forward_context = dict.fromkeys(layers, make_module(config, "FLASH_ATTN"))
    as_recorded = describe_ranks(engine, config, layers, stages)
    engine.compilation_config.static_forward_context = make_modules(config, layers)
    ranks = describe_ranks(engine, config, layers, stages)
    groups = read_groups(scheduled, config.dcp)
    tables = {length: allocate_blocks(config, scheduled, groups, length) for length in PROMPT_LENGTHS}
    resolved = resolve_layout(engine, layers) if config.layout == "LBHNC" and not config.kernel_block else None
    built = SimpleNamespace(config=config, ranks=ranks, as_recorded=as_recorded, groups=groups, tables=tables, block_major=None)
    built.kv_settings = list_kv_settings(engine)
    if resolved == "BLHNC":
        built.block_major = build_engine(engine, config._replace(layout=resolved))
    return built


if __name__ == "__main__":
    arguments = EngineArgs(model=sys.argv[1], max_model_len=128, num_gpu_blocks_override=NUM_BLOCKS, enforce_eager=True)
    vllm_config = arguments.create_engine_config()
    wanted = pickle.loads(Path(sys.argv[2]).read_bytes())  # noqa: S301 (written by the test)
    # Before 0.35, HiSparse is planned by other functions, and the manager for sinks cannot be constructed.
    configs = [config for config in {*wanted, Config()} if HAS_MANAGERS or config.model not in ("sparse", "sink")]
    engines = {config: build_engine(vllm_config, config) for config in configs}
    engines[Config()].layouts = resolve_layouts(vllm_config)
    engines[Config()].backends = {*AttentionBackendEnum.__members__, *MambaAttentionBackendEnum.__members__}
    Path(sys.argv[2]).write_bytes(pickle.dumps(engines))
