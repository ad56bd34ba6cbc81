"""Views SGLang's KV pools as paged caches, and refuses configurations whose state they would not cover."""

from __future__ import annotations

from typing import Any

from kvferry.errors import ConfigError
from kvferry.workers.sglang.compat.disaggregation import MHATokenToKVPool, MLATokenToKVPool, envs, get_disagg
from kvferry.workers.sglang.compat.runtime import get_parallel

__all__ = ["view_layers"]


def view_layers(queue: Any, args: Any) -> list[list[Any]]:
    """Return each layer's K and V, or its latent, as ``[pages, page_size, heads, head_dim]``. A draft model's layers come last.

    Raises:
        ConfigError: The model or an option is not supported.
    """
    _check_options(queue, args)
    layers = [
        layer for pool in (queue.token_to_kv_pool, queue.draft_token_to_kv_pool) if pool is not None for layer in _view(pool)
    ]
    if len({(len(layer), tensor.shape, tensor.dtype) for layer in layers for tensor in layer}) > 1:
        raise _make_refusal("KV shapes that differ between K and V, between layers, or from those of the draft model")
    ours = sorted((tensor.data_ptr(), tensor[0].nbytes) for layer in layers for tensor in layer)
    if ours != sorted(zip(args.kv_data_ptrs, args.kv_item_lens, strict=True)):
        raise _make_refusal("a KV pool with buffers other than K, V and the MLA latent")
    return layers


def _view(pool: Any) -> list[list[Any]]:
    # Subclasses add scales or rearrange pages, so the types must match exactly.
    if type(pool) is MLATokenToKVPool:
        buffers = [pool.kv_buffer]
    elif type(pool) is not MHATokenToKVPool:
        raise _make_refusal(f"the KV pool {type(pool).__name__}")
    elif pool.kv_cache_layout != "nhd":
        raise _make_refusal(f"the KV layout {pool.kv_cache_layout}")
    else:
        buffers = [pool.k_buffer, pool.v_buffer]
    shape = pool.size // pool.page_size + 1, pool.page_size  # Page 0 is padding.
    return [[tensor[: shape[0] * shape[1]].unflatten(0, shape) for tensor in layer] for layer in zip(*buffers, strict=True)]


def _check_options(queue: Any, args: Any) -> None:
    parallel, disagg, scheduler = get_parallel(), get_disagg(), queue.scheduler
    features = {
        f"models with {' and '.join(each.value for each in args.state_types)} state": args.state_types,
        "pipeline parallelism": parallel.pp_size > 1,
        "context parallelism": parallel.attn_cp_size > 1 or parallel.attn_dcp_size > 1,
        "--enable-hisparse": scheduler.enable_hisparse,
        "--enable-unified-memory": scheduler.enable_unified_memory,
        "--enable-pd-role-switch": disagg.enable_pd_role_switch,
        "--disaggregation-enable-kv-checksum (use the sidecar's --verify)": disagg.disaggregation_enable_kv_checksum,
        "--disaggregation-decode-allocation-policy prefill_complete": disagg.disaggregation_decode_allocation_policy != "early",
        "SGLANG_RUST_SERVER with DP attention": envs.SGLANG_RUST_SERVER.get() and parallel.attn_dp_size > 1,
        "metadata buffers in device memory": queue.metadata_buffers.output_ids.device.type != "cpu",
    }
    if used := [name for name, is_used in features.items() if is_used]:
        raise _make_refusal(", ".join(used))


def _make_refusal(what: str) -> ConfigError:
    return ConfigError(f"the kvferry transfer backend does not support {what}", hint="See docs/sglang.md#limits.")
