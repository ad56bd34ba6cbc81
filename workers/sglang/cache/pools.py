"""Creates tensor views of an SGLang scheduler's KV pools, and checks that hand-offs support its configuration.

Throughout, ``queue`` is SGLang's prefill bootstrap queue or decode preallocation queue, and ``args`` is that queue's ``KVArgs``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from kvferry.errors import ConfigError
from kvferry.workers.sglang.cache.buffers import Entry, list_entries
from kvferry.workers.sglang.cache.groups import Geometry
from kvferry.workers.sglang.compat.disaggregation import MHATokenToKVPool, MLATokenToKVPool, envs, get_disagg
from kvferry.workers.sglang.compat.runtime import get_parallel


def view_layers(queue: Any, args: Any, *, with_draft: bool = True) -> list[list[Any]]:
    """Return each layer's K and V, or its latent, as ``[pages, page_size, heads, head_dim]``. A draft model's layers come last.

    The result is empty if the model has state besides KV, such as Mamba's, or if its layers differ in shape or dtype.
    """
    pools = [pool for pool in (queue.token_to_kv_pool, queue.draft_token_to_kv_pool) if pool is not None]
    registered = list(zip(args.kv_data_ptrs, args.kv_item_lens, strict=True))
    if not with_draft:
        pools = pools[:1]
        registered = registered[: len(registered) - args.num_draft_entries]
    layers = [] if args.state_types else [layer for pool in pools for layer in _view(pool)]
    ours = sorted((tensor.data_ptr(), tensor[0].nbytes) for layer in layers for tensor in layer)
    are_alike = len({(len(layer), tensor.shape, tensor.dtype) for layer in layers for tensor in layer}) == 1
    # Compare the pools' dtypes as well as the tensors', because SGLang keeps both FP8 types in uint8 tensors.
    are_alike = are_alike and len({pool.dtype for pool in pools}) == 1
    return layers if are_alike and ours == sorted(registered) else []


def _view(pool: Any) -> list[list[Any]]:
    # Do not accept subclasses of SGLang's KV pools. They add quantization scales or rearrange pages, so they cannot be viewed as
    # plain KV.
    if type(pool) is MLATokenToKVPool:
        buffers = [pool.kv_buffer]
    elif type(pool) is MHATokenToKVPool and pool.kv_cache_layout == "nhd":
        buffers = [pool.k_buffer, pool.v_buffer]
    else:
        return []
    # The tensors have one page more than the pool's size, because SGLang reserves page 0 for padding.
    shape = pool.size // pool.page_size + 1, pool.page_size
    return [[tensor[: shape[0] * shape[1]].unflatten(0, shape) for tensor in layer] for layer in zip(*buffers, strict=True)]


def view_entries(queue: Any, args: Any) -> tuple[list[Entry], Geometry]:
    """Return all KV and state buffers of a scheduler, and the model's geometry. This works for every model."""
    scheduler = queue.scheduler
    model = queue.scheduler.model_config
    is_latent = queue.is_mla_backend or args.is_hybrid_mla_backend
    heads = model.get_total_num_kv_heads(), model.get_swa_num_kv_heads(1)
    geometry = Geometry(args.page_size, get_parallel().attn_tp_size, is_latent, *heads, args.draft_kv_ring_paged)
    targets = queue.token_to_kv_pool, scheduler.req_to_token_pool, scheduler.token_to_kv_pool_allocator
    return list_entries(args, targets, (queue.draft_token_to_kv_pool, queue.draft_kv_ring, queue.corrector_context)), geometry


def omit_draft(entries: Sequence[Entry]) -> list[Entry]:
    """Return ``entries`` with only the target model's buffers."""
    return [Entry(kind, [each for each in buffers if not each.origin.is_draft]) for kind, buffers in entries]


def check_stages(allocators: Sequence[str]) -> None:
    """Raise ConfigError if the pipeline stages, whose KV allocators have these class names, could deadlock.

    SGLang gives a stage with only sliding-window layers another allocator and radix cache than the rest. It then matches other
    prefixes and forms other batches, until one stage waits for a batch that the previous one never runs.
    """
    stages = [str(stage) for stage, name in enumerate(allocators) if name.startswith("PureSWA")]
    if 0 < len(stages) < len(allocators):
        raise ConfigError(
            "SGLang deadlocks if only some pipeline stages have a full-attention layer",
            why=f"these stages have none: {', '.join(stages)}",
            hint="Lower --pp-size, or set SGLANG_PP_LAYER_PARTITION so that every stage has one.",
        )


def check_options(queue: Any) -> None:
    """Raise ConfigError if the server has an option that hand-offs do not support."""
    parallel = get_parallel()
    disagg = get_disagg()
    scheduler = queue.scheduler
    metadata = queue.metadata_buffers
    features = {
        "--dcp-size": parallel.attn_dcp_size > 1,
        # Hand-offs assume that certain ranks, such as context-parallel ones, hold identical KV and states, and read from only one
        # of them. The next four options break that assumption, so they are refused.
        "--cp-kv-layout": parallel.cp_kv_layout is not None,
        "--enable-dsa-cache-layer-split": parallel.enable_dsa_cache_layer_split,
        "context parallelism with linear attention": parallel.enable_cp_tp_group_sharing,
        "--enable-kv-cache-sharding": parallel.enable_kv_cache_sharding,
        "--enable-hisparse": scheduler.enable_hisparse,
        "--enable-unified-memory": scheduler.enable_unified_memory,
        "--enable-pd-role-switch": disagg.enable_pd_role_switch,
        "--disaggregation-decode-allocation-policy prefill_complete": disagg.disaggregation_decode_allocation_policy != "early",
        "SGLANG_RUST_SERVER with DP attention": envs.SGLANG_RUST_SERVER.get() and parallel.attn_dp_size > 1,
        "metadata buffers in device memory": metadata is not None and metadata.output_ids.device.type != "cpu",
    }
    if used := [name for name, is_used in features.items() if is_used]:
        raise ConfigError(
            f"the kvferry transfer backend does not support {', '.join(used)}", hint="See docs/start/sglang.md#limits."
        )
