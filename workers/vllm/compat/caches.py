"""Reads vLLM's KV cache groups in one form for all releases, and chooses the layout to request on a GPU.

Up to vLLM 0.34, the class of a group's spec says how its blocks are allocated. From 0.35 on, a spec describes only bytes, and the
group names a manager class with parameters. An unknown class is treated like its base class, unless it is a manager that
overrides which blocks are kept. Fields are read without defaults, so that a field that vLLM renames raises an error instead of
being read as an empty sliding window.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from kvferry.errors import ConfigError
from kvferry.workers.vllm.compat.types import KVCacheConfig, VllmConfig
from kvferry.workers.vllm.groups import Group

# Each block allocation policy maps to the names of vLLM's spec classes and manager classes that follow it.
_POLICIES = {
    "full": "FullAttentionSpec MLAAttentionSpec HiddenStateCacheSpec RSWASpec SinkFullAttentionSpec "
    "FullAttentionManager RSWAManager SinkFullAttentionManager HiSparseSourceManager HiSparseHostManager",
    "window": "SlidingWindowSpec SlidingWindowMLASpec SlidingWindowManager DFlashSlidingWindowManager",
    "chunk": "ChunkedLocalAttentionSpec ChunkedLocalAttentionManager",
    "state": "MambaSpec MambaManager",
    "ring": "CircularBufferSpec KpoolTailSpec CircularBufferManager",
    "rebuilt": "HiSparseHotSpec HiSparseResidentSpec HiSparseHotManager HiSparseResidentManager HiSparseDeviceManager",
}
KINDS = {name: policy for policy, names in _POLICIES.items() for name in names.split()}
"""The block allocation policy of each known spec or manager class, by class name."""

# These members of a vLLM KV cache manager decide which tokens a request's block table holds. If a subclass overrides one of them,
# kvferry cannot assume that it allocates blocks as its base class does.
_ALLOCATION_MEMBERS = frozenset(
    {"get_num_skipped_tokens", "remove_skipped_blocks", "max_num_blocks_per_req", "uses_slot_mapping"}
)

# If an attention backend does not support the configured block size, vLLM splits each block into smaller ones, which is
# impossible in a block-major cache. No backend needs that for these sizes, so kvferry requests a block-major cache only with one
# of them or with the backend's default size.
_UNSPLIT_BLOCK_TOKENS = (16, 32, 64)


@dataclass(frozen=True, slots=True)
class CacheGroup:
    """The part of one vLLM KV cache group that this pipeline stage holds.

    Attributes:
        blocks: Describes which of a prompt's blocks the group needs, such as all or a sliding window. Its block size counts only
            the tokens on one rank.
        specs: vLLM's KV cache spec of each layer.
        num_held_back: How many of the prompt's last tokens a prefill instance must leave to the decode instance. For example,
            decode must run the last token to get its logits, and a recurrent state cannot be rewound for that.
        is_dcp_sharded: Whether decode context parallelism divides the group's tokens among ranks.
        is_replayed: Whether vLLM recomputes the last ``replay_tokens`` tokens to rebuild the group's sliding window if the loaded
            KV lacks it.
        is_on_host: Whether the group's blocks are in a separate pool in host memory.
    """

    blocks: Group
    specs: Mapping[str, Any]
    num_blocks: int
    num_held_back: int = 0
    is_dcp_sharded: bool = False
    is_replayed: bool = False
    is_on_host: bool = False
    replay_tokens: int = 0


@dataclass(frozen=True, slots=True)
class StateSlice:
    """Locates a TP rank's shard of one component of a recurrent state, such as Mamba's, within a KV cache page.

    Attributes:
        offsets: The byte offset of each contiguous range of the shard. Each range holds ``num_channels`` channels.
        max_shards: The most shards that the component can be split into. With more ranks than that, adjacent ranks hold the same
            shard.
    """

    offsets: Sequence[int]
    num_channels: int
    channel_bytes: int
    max_shards: int | None


def has_manager_configs(config: KVCacheConfig) -> bool:
    return hasattr(config.kv_cache_groups[0], "manager_config")


def read_cache_groups(config: KVCacheConfig) -> list[CacheGroup]:
    """Return the groups of a ``KVCacheConfig``. Raises ConfigError if it has none, or one of an unknown kind."""
    if not config.kv_cache_groups:
        raise refuse_cache("the model has none")
    return [_read_group(config, group) for group in config.kv_cache_groups]


def is_extensible(engine: VllmConfig) -> bool:
    """Return whether ``enable_extensible_kv_cache`` is on, with which vLLM itself maps and unmaps the KV cache's memory."""
    return bool(getattr(engine.cache_config, "enable_extensible_kv_cache", False))


def is_rearranged(groups: Sequence[CacheGroup]) -> bool:
    """Return whether vLLM's HiSparse offloading for sparse attention is in use, which moves KV between KV cache groups."""
    return any(group.is_on_host or not group.blocks.is_transferred for group in groups)


def is_state(spec: Any) -> bool:
    """Return whether a spec describes a recurrent state."""
    return _derives_from(spec, "MambaSpec")


def is_latent(spec: Any) -> bool:
    """Return whether a spec describes an MLA latent, which every tensor-parallel rank holds in full."""
    return _derives_from(spec, "MLAAttentionSpec") or _derives_from(spec, "SlidingWindowMLASpec")


def get_state_alignment(spec: Any) -> int:
    """Return the alignment in bytes of the states within a page. Releases before 0.34 do not align them."""
    return int(getattr(spec, "component_alignment", getattr(spec, "state_alignment", 1)))


def read_state_slices(spec: Any) -> list[StateSlice]:
    """Return the tensor-parallel slices of a recurrent state, or an empty list if vLLM does not declare them for the layer."""
    if not getattr(spec, "component_specs", ()):
        return []
    import torch

    page = torch.empty((1, 1, 1, spec.state_content_size_bytes), dtype=torch.uint8, device="meta")
    slices = []
    for path, view in spec.slice_for_tp_transfer(page).items():
        component = spec
        for name in path.split("/"):
            component = component.components[name]
        _, num_channels, num_rows, row_bytes = view.shape
        if view[0].is_contiguous():
            offsets = [view.storage_offset()]
        else:  # Each row of the convolution state has the channels of all projections, so a rank's slice recurs in every row.
            offsets = [view.storage_offset() + row * view.stride(2) for row in range(num_rows)]
        slices.append(StateSlice(offsets, num_channels, num_rows * row_bytes // len(offsets), component.max_tp_shards))
    return slices


def can_resume_prompts(engine: VllmConfig) -> bool:
    """Return False if the model needs a whole prompt in one step: it pools over all tokens, or attends in both directions."""
    model = engine.model_config
    if model.pooler_config is not None:
        return bool(model.is_prefix_caching_supported)
    return bool(engine.scheduler_config.enable_chunked_prefill or not getattr(model.hf_text_config, "prefix_lm", False))


def refuse_cache(why: str, hint: str = "See docs/reference/models.md.") -> ConfigError:
    return ConfigError("the connector does not support this model's KV cache", why=why, hint=hint)


def choose_cache_layout(engine: VllmConfig) -> str:
    """Return the KV cache layout to request from vLLM: block-major where that is safe, and otherwise layer-major.

    Block-major is safe if it only reorders the pages. If the layers differ, or their pages are not plain arrays of heads and
    tokens, it would also change the KV cache groups or the fingerprint that peers compare.

    vLLM passes a connector only its configuration. The layers' specs and supported layouts are therefore read from the stack
    frame of vLLM's ``resolve_kv_cache_layout``. If they are not found there, the result is layer-major.
    """
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "resolve_kv_cache_layout":
        frame = frame.f_back
    known = frame.f_locals if frame is not None else {}
    specs = known.get("kv_cache_specs", ())
    # A block-major cache requires all layers to be alike. Check that on vLLM's layer_configs where they exist, because from vLLM
    # 0.35 on the KV cache specs are equal even for layers with different sliding windows.
    layers = known.get("layer_configs", specs)
    # Detect whether kvferry runs under a MultiConnector, which gives its children a copy of vLLM's VllmConfig instead of the
    # original. If so, keep the layer-major layout, because all child connectors must request the same one.
    is_only_connector = known.get("vllm_config") is engine
    is_suitable = (
        is_only_connector
        and {"LBHNC", "BLHNC"} <= {layout.name for layout in known.get("candidates", ())}
        and specs
        and all(layer == layers[0] for layer in layers)
        and _is_plain(specs[0])
        and (specs[0].block_size in _UNSPLIT_BLOCK_TOKENS or not engine.cache_config.user_specified_block_size)
        # With speculative decoding, the draft model's attention backend may need another block size. vLLM would have to split
        # blocks for it, which a block-major cache does not allow.
        and engine.speculative_config is None
        and engine.attention_config.hisparse_config is None
    )
    return "BLHNC" if is_suitable else "HND"


def is_layout_forced() -> bool:
    """Return whether the operator has chosen the KV cache layout with ``VLLM_KV_CACHE_LAYOUT``."""
    return "VLLM_KV_CACHE_LAYOUT" in os.environ


def _is_plain(spec: Any) -> bool:
    """Return whether a spec's pages are unpadded ``[heads, tokens, content]`` of floats or per-tensor fp8."""
    try:
        mode = spec.kv_quant_mode.name
        packing = (spec.page_size_padded, spec.state_content_bytes, spec.num_head_slots)
        is_float = mode == "NONE" and spec.dtype.is_floating_point and spec.dtype.itemsize > 1
        is_dense = not any(packing) and spec.tokens_per_state == 1 and not isinstance(spec.block_stride_alignment, int)
    except AttributeError:
        # A spec that lacks the fields above, such as Mamba's, is not for attention, so its pages are not [heads, tokens,
        # content].
        return False
    return is_dense and (is_float or mode == "FP8_PER_TENSOR")


def _read_group(config: KVCacheConfig, group: Any) -> CacheGroup:
    if hasattr(group, "manager_config"):
        specs = group.kv_cache_specs
        traits = group
        params = group.manager_config.params
        names = _list_equivalent_managers(group.manager_config.manager_cls)
    else:
        by_layer = getattr(group.kv_cache_spec, "kv_cache_specs", None)
        traits = params = next(iter(by_layer.values())) if by_layer else group.kv_cache_spec
        specs = {name: by_layer[name] if by_layer and name in by_layer else params for name in group.layer_names}
        names = [base.__name__ for base in type(params).__mro__]
    policy = next((KINDS[name] for name in names if name in KINDS), None) if group.enable_kv_transfer else "rebuilt"
    blocks = Group(traits.block_size, is_cached=traits.prefix_cacheable)
    num_held_back = 0
    match policy:
        case "window":
            # Extend the sliding window by the extra tokens that vLLM keeps. Multi-token prediction (MTP) with several draft
            # modules needs them to recompute a request's last tokens.
            blocks = replace(blocks, window=params.sliding_window + params.extra_retained_tokens)
            num_held_back = max(params.extra_retained_tokens, not blocks.is_cached)
        case "chunk":
            blocks = replace(blocks, chunk=params.attention_chunk_size)
        case "state":
            # The next token needs only the latest recurrent state, like a sliding window of two tokens. The decode instance must
            # run the last prompt token itself to get its logits, and cannot undo a token in a state. The prefill instance
            # therefore stops one token early.
            blocks = replace(blocks, window=2, is_state=True)
            num_held_back = 1
        case "ring":
            blocks = replace(blocks, is_ring=True)
            num_held_back = 1
        case "rebuilt":
            blocks = replace(blocks, is_transferred=False)
        case "full":
            pass
        case _:
            raise refuse_cache(f"some of its layers have a {names[0]}", "Upgrade kvferry, or see docs/reference/models.md.")
    return CacheGroup(
        blocks,
        specs,
        config.hisparse_host_num_blocks if group.host_resident else config.num_blocks,
        int(num_held_back),
        is_dcp_sharded=traits.dcp_sharded and policy not in ("state", "ring"),
        is_replayed=traits.prefix_replay_tokens > 0,
        is_on_host=group.host_resident,
        replay_tokens=traits.prefix_replay_tokens,
    )


def _list_equivalent_managers(manager: type) -> list[str]:
    """Return the names of a vLLM KV cache manager class and of the base classes whose block allocation it inherits.

    The list follows the MRO, and ends with the first class that defines any part of that allocation itself.
    """
    names = []
    for base in manager.__mro__:
        names.append(base.__name__)
        if not _ALLOCATION_MEMBERS.isdisjoint(vars(base)):
            break
    return names


def _derives_from(spec: Any, name: str) -> bool:
    return any(base.__name__ == name for base in type(spec).__mro__)
