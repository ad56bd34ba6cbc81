"""Translates vLLM's KV cache specs and tensors into the connector's descriptions."""

from __future__ import annotations

from collections.abc import Mapping
from math import prod
from typing import TYPE_CHECKING, Any

from vllm.v1 import kv_cache_interface as specs

from kvferry.errors import ConfigError
from kvferry.layout import DType
from kvferry.workers.vllm.cache.format import LayerCache
from kvferry.workers.vllm.groups import Group, Groups
from kvferry.workers.vllm.views import View

if TYPE_CHECKING:
    import torch

__all__ = ["gather_stages", "read_groups", "read_layers"]

_FLOAT_TYPES = {f"torch.{dtype.value}": dtype for dtype in DType if dtype is not DType.UINT8}


def read_groups(config: specs.KVCacheConfig) -> Groups:
    """Return the engine's KV cache groups. Raises ConfigError if the connector cannot transfer one of them."""
    found = [_get_spec(group) for group in config.kv_cache_groups]
    # A recurrent state cannot be rewound to recompute the last token, and multi-module MTP recomputes several.
    num_held_back = max(1 if isinstance(spec, specs.MambaSpec) else getattr(spec, "extra_retained_tokens", 0) for spec in found)
    return Groups.of([_read_group(spec) for spec in found], num_held_back)


def read_layers(config: specs.KVCacheConfig, caches: Mapping[str, torch.Tensor], modules: Mapping[str, Any]) -> list[LayerCache]:
    """Describe the layers that own a cache, group by group. ``modules`` is vLLM's static forward context."""
    if len({cache.untyped_storage().data_ptr() for cache in caches.values()}) != 1:
        raise _unsupported("it is not a single allocation")
    owners = {name for tensor in config.kv_cache_tensors for name in tensor.layers}
    return [
        _read_layer(name, number, _get_spec(group, name), caches[name], modules[name], config.num_blocks)
        for number, group in enumerate(config.kv_cache_groups)
        for name in group.layer_names
        if name in owners
    ]


def gather_stages(layers: list[LayerCache], num_stages: int) -> list[list[LayerCache]]:
    """Return the layers of every pipeline stage. All stages must call this together."""
    stages = [layers] * num_stages
    if num_stages > 1:
        from torch.distributed import all_gather_object
        from vllm.distributed.parallel_state import get_pp_group

        all_gather_object(stages, layers, group=get_pp_group().cpu_group)
    return stages


def _get_spec(group: specs.KVCacheGroupSpec, name: str = "") -> specs.KVCacheSpec:
    spec = group.kv_cache_spec
    if isinstance(spec, specs.UniformTypeKVCacheSpecs):
        return spec.kv_cache_specs[name or next(iter(spec.kv_cache_specs))]
    return spec


def _read_group(spec: specs.KVCacheSpec) -> Group:
    if getattr(spec, "prefix_replay_tokens", 0):
        raise _unsupported("its sliding window is replayed after a load")
    if isinstance(spec, specs.SlidingWindowSpec):
        return Group(spec.block_size, window=spec.sliding_window + getattr(spec, "extra_retained_tokens", 0))
    if isinstance(spec, specs.ChunkedLocalAttentionSpec):
        return Group(spec.block_size, chunk=spec.attention_chunk_size)
    if isinstance(spec, specs.MambaSpec):  # The next token needs only the state after the previous one.
        return Group(spec.block_size, window=2)
    if type(spec) in (specs.FullAttentionSpec, specs.MLAAttentionSpec):
        return Group(spec.block_size)
    raise _unsupported(f"some of its layers have a {type(spec).__name__}")


def _read_layer(name: str, group: int, spec: specs.KVCacheSpec, cache: torch.Tensor, module: Any, num_blocks: int) -> LayerCache:
    item, num_kernel_blocks = cache.itemsize, len(cache) // num_blocks
    view = View(int(cache.storage_offset()) * item, tuple(cache.shape), tuple(stride * item for stride in cache.stride()))
    dtype = None
    if isinstance(spec, specs.MambaSpec):
        is_replicated, details = getattr(spec, "tp_replicated", False), f"{spec.shapes} {spec.dtypes}"
    else:
        is_replicated = isinstance(spec, specs.MLAAttentionSpec | specs.SlidingWindowMLASpec)
        is_token_major = view.shape[1] > 1 and view.strides[1] < view.strides[2]
        details = f"{spec.kv_quant_mode.name} {is_token_major}"
        if view.shape[2] == spec.block_size:
            dtype = _FLOAT_TYPES.get(str(cache.dtype), DType.UINT8 if _is_plain_fp8(spec) else None)
    return LayerCache(
        name=name,
        group=group,
        view=view,
        block_tokens=spec.block_size,
        block_stride=view.strides[0] * num_kernel_blocks,
        page_bytes=prod(view.shape[1:]) * item * num_kernel_blocks,
        dtype=dtype,
        is_replicated=is_replicated,
        spec=repr(spec),
        encoding=f"{cache.dtype} {view.shape[2:]} {details}",
        scales=_read_scales(module) if item == 1 else (),
    )


def _is_plain_fp8(spec: specs.AttentionSpec) -> bool:
    """Return whether pages have one byte per element and no embedded scales."""
    is_packed = spec.state_content_bytes is not None or spec.num_head_slots is not None
    return spec.kv_quant_mode is specs.KVQuantMode.FP8_PER_TENSOR and not is_packed


def _read_scales(module: Any) -> tuple[float, ...]:
    """Return a layer's per-tensor scales. Per-head scales differ between ranks, and only the weights' identity covers them."""
    scales = (getattr(module, name, None) for name in ("_k_scale", "_v_scale"))
    return tuple(float(scale) for scale in scales if scale is not None and scale.numel() == 1)


def _unsupported(why: str) -> ConfigError:
    return ConfigError("the connector does not support this model's KV cache", why=why, hint="See docs/models.md.")
