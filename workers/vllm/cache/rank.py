"""Reads the KV cache that vLLM has registered on one rank: its specs and tensors, and the formats that follow from them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from math import prod
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from kvferry.common.protocol.attention_backends import PageKind, classify_pages
from kvferry.common.protocol.digest import hash_values
from kvferry.errors import LayoutMismatchError
from kvferry.keys import Fingerprint
from kvferry.layout import FUSED, Axis, DType, Kind, Layout
from kvferry.node import ShardFormat
from kvferry.workers.handoff.packing import Part, find_held_shards
from kvferry.workers.session.sharing import Share
from kvferry.workers.vllm.cache.format import (
    CacheFormat,
    LayerCache,
    View,
    choose_format,
    describe_placement,
    describe_scales,
    merge_stages,
)
from kvferry.workers.vllm.cache.memory import CacheMemory
from kvferry.workers.vllm.cache.pieces import Layer, Model, split_state
from kvferry.workers.vllm.compat.caches import (
    CacheGroup,
    StateSlice,
    get_state_alignment,
    has_manager_configs,
    is_latent,
    is_layout_forced,
    is_rearranged,
    is_state,
    read_cache_groups,
    read_state_slices,
)
from kvferry.workers.vllm.compat.runtime import get_process_groups
from kvferry.workers.vllm.compat.types import KVCacheConfig, VllmConfig
from kvferry.workers.vllm.groups import Groups
from kvferry.workers.vllm.identity.fingerprint import build_fingerprint, has_plain_pages, list_backends
from kvferry.workers.vllm.topology import Sharding, Topology

if TYPE_CHECKING:
    import torch

T = TypeVar("T")

_FLOAT_TYPES = {f"torch.{dtype.value}": dtype for dtype in DType if dtype is not DType.UINT8}

# With the ``reshard`` setting, KV is sent packed into host buffers (staging slots) of at least this size. Large slots amortize
# the sidecars' fixed cost per slot. They waste little, because all but the last slot of a batch are full.
_MIN_SLOT_BYTES = 256 << 10
_TOKENS_PER_SLOT = 16
# The kernel blocks of vLLM's plain attention backends are multiples of this.
_TOKENS_PER_UNIT = 16


class _Stage(NamedTuple):
    """A pipeline stage's description of its KV cache, which all stages exchange at start-up.

    ``names`` lists the layers of each group, including those that share another layer's KV. A rank's first format uses
    ``plain_shards``, because it must equal that of earlier releases, which divide only the pages of plain attention backends.
    """

    layers: list[LayerCache]
    names: list[list[str]]
    shards: dict[str, LayerShards]
    plain_shards: dict[str, LayerShards]
    states: frozenset[str]
    backends: list[str]


class RankCache:
    """Describes the ``layers`` of one rank's KV cache, and the ``format`` in which the rank hands KV off.

    The constructor is a collective call, which all pipeline stages must make together.

    Args:
        reshard: Whether to use a format that is the same for all parallel sizes.
        primary: The same cache in its first format, if this is its second. The constructor is then not collective.

    Attributes:
        is_packed: Whether the rank's blocks do not have the layout of ``format``. Every hand-off must then be *packed*: the
            slices of KV that the peer needs are gathered into staging slots.
        model: The layers of all pipeline stages and their sharding, from which packed hand-offs are planned.

    Raises:
        LayoutMismatchError: The memory layout is unsupported.
    """

    def __init__(
        self,
        engine: VllmConfig,
        config: KVCacheConfig,
        caches: Mapping[str, torch.Tensor],
        topology: Topology,
        *,
        reshard: bool = False,
        primary: RankCache | None = None,
    ) -> None:
        self._engine = engine
        self._config = config
        self._caches = caches
        self._topology = topology
        self._reshard = reshard
        self._is_secondary = primary is not None
        self._groups = read_cache_groups(config)
        self._modules = engine.compilation_config.static_forward_context
        self.is_packed = reshard or topology.needs_packing(len(self._groups))
        self.layers = read_layers(config, caches, self._modules)
        self._stages: list[_Stage] = primary._stages if primary else gather_stages(self._describe_stage(), topology.pp_size)
        self._shards: dict[str, LayerShards] = {}
        for stage in self._stages:
            self._shards |= stage.shards if primary else stage.plain_shards
        self._storable = self._find_storable_layout()
        self.format = self._choose_handoff_format()
        self.model = self._describe_model()

    @property
    def store_layout(self) -> Layout | None:
        """The layout of this rank's share of each block in the KV store, or None if its blocks cannot be stored.

        With pipeline parallelism it numbers this stage's layers from 0, because the store pool's fingerprint already says which
        of the model's layers they are.

        The layout is layer-major even if the connector has chosen a block-major cache. The axis order is part of disk headers and
        object names, so changing it would hide the blocks that are already stored.
        """
        if self._storable is None:
            return None
        layout = replace(self._storable, first_layer=0, layers_after=0)
        return layout if is_layout_forced() else replace(layout, order=(Axis.LAYER, Axis.BLOCK, *layout.order[2:]))

    def describe_store(self, base: Fingerprint, share: Share) -> tuple[Fingerprint, tuple[ShardFormat, ...]]:
        """Return the fingerprint that identifies the model and KV format of this rank's stored blocks, and the legacy formats.

        Earlier kvferry releases stored each rank's blocks separately. The legacy formats give the layout and fingerprint that
        they used for each rank.

        Call this after :meth:`build_fingerprint`, which reads the quantization scales.
        """
        topology = self._topology
        stored = self._choose_stored_format()
        groups = read_groups(self._config)
        modules = [self._modules[name] for name in self._caches if name in self._modules]
        traits = stored.traits
        if not groups.has_all_tokens:
            kinds = [(each.block_tokens, each.window, each.chunk, each.is_ring, each.is_cached) for each in groups.members]
            traits += (f"windows ({hash_values(kinds)})",)
        if topology.has_context_parallelism:
            interleave = self._engine.parallel_config.cp_kv_cache_interleave_size
            traits += (f"context parallel ({hash_values(topology.pcp_rank, topology.pcp_size, topology.dcp_size, interleave)})",)

        def build(layout: Layout) -> Fingerprint:
            layout = replace(layout, first_layer=stored.layout.first_layer, layers_after=stored.layout.layers_after)
            return build_fingerprint(base, self._engine, layout, modules, groups=self._list_names(), extra_traits=traits)

        was_stored = share.num_ranks > 1 and groups.has_all_tokens and not topology.has_context_parallelism
        return build(share.pool_layout), tuple(ShardFormat(each, build(each)) for each in share.list_layouts() if was_stored)

    def find_resharded(self) -> RankCache | None:
        """Return this cache in a second format, if peers of another tensor-parallel size need one and the pages allow it."""
        kinds = classify_pages(chain.from_iterable(stage.backends for stage in self._stages))
        # With ``reshard``, such pages suit all sizes on a rank with one head, but not on a peer's rank with several.
        is_needed = self._needs_equal_tp() or (self._reshard and PageKind.BY_HEAD in kinds)
        if not is_needed or PageKind.OPAQUE in kinds:
            return None
        resharded = RankCache(self._engine, self._config, self._caches, self._topology, reshard=True, primary=self)
        return None if resharded._needs_equal_tp() else resharded

    def find_memory(self) -> CacheMemory:
        """Return the allocations that hold the cache now."""
        buffers = CacheMemory.of(list_owned_caches(self._config, self._caches).values()).buffers
        return CacheMemory(buffers, self._storable.order if self._storable else None)

    def list_tensors(self) -> list[torch.Tensor]:
        """Return all views of the cache that vLLM uses. A Mamba layer has one for each of its states."""
        tensors = list(self._caches.values())
        for name in self._caches:
            bound = self._modules[name].kv_cache
            tensors += bound if isinstance(bound, tuple | list) else [bound]
        return tensors

    def build_fingerprint(self, base: Fingerprint) -> Fingerprint:
        """Return the fingerprint for hand-offs, with the quantization scales of the current weights."""
        stage = self._topology.pp_rank
        layers = read_layers(self._config, self._caches, self._modules)
        self._stages[stage] = self._stages[stage]._replace(layers=layers)
        modules = [self._modules[name] for name in self._caches if name in self._modules]
        groups = [] if self._reshard else self._list_names()
        backends = [*chain.from_iterable(each.backends for each in self._stages)] if self.is_packed else None
        handoff = self._choose_handoff_format()
        return build_fingerprint(base, self._engine, handoff.layout, modules, groups, handoff.traits, backends)

    def _needs_equal_tp(self) -> bool:
        return f"--tensor-parallel-size {self._topology.tp_size}" in self.format.traits

    def _list_names(self) -> list[list[str]]:
        """Return the layer names of each KV cache group, over all pipeline stages."""
        return [list(chain.from_iterable(group)) for group in zip(*(each.names for each in self._stages), strict=True)]

    def _find_storable_layout(self) -> Layout | None:
        """Return the layout in which the rank's blocks can be stored, or None if no supported layout describes them."""
        if is_rearranged(self._groups):
            return None
        try:
            layout = self._choose_stored_format().layout
        except LayoutMismatchError:
            return None
        # With decode context parallelism, ranks with the same KV heads hold different tokens. The layout must then not mark them
        # as replicas, because the store has to keep each rank's data.
        return replace(layout, kind=Kind.HEADS, head_copies=1) if self._topology.dcp_size > 1 else layout

    def _choose_stored_format(self) -> CacheFormat:
        """Return the format in which this rank stores its blocks.

        With several KV cache groups, a pipeline stage's blocks do not hold a consecutive range of the model's layers, so the
        stage is described as a model of its own.
        """
        if len(self._stages) == 1 or len(self._groups) == 1:
            return self._choose_format(self._topology)
        layers = self._stages[self._topology.pp_rank].layers
        found = self._choose_format(replace(self._topology, pp_rank=0, pp_size=1), layers)
        return replace(found, traits=(*found.traits, f"stage ({hash_values(*(layer.name for layer in layers))})"))

    def _describe_stage(self) -> _Stage:
        groups = self._groups
        modules = self._modules
        shards = {}
        plain_shards = {}
        for layer in self.layers:
            read = partial(read_shards, self._engine, groups[layer.group], layer, modules[layer.name])
            spec = groups[layer.group].specs[layer.name]
            shards[layer.name] = read()
            if not groups[layer.group].blocks.is_ring and _has_token_rows(spec, layer, modules[layer.name]):
                shards[layer.name] = _cut_by_tokens(shards[layer.name], layer)
            plain_shards[layer.name] = read(only_plain=True)
        return _Stage(
            self.layers,
            [list(group.specs) for group in groups],
            shards,
            plain_shards,
            frozenset(name for group in groups for name, spec in group.specs.items() if is_state(spec)),
            list_backends([modules[name] for name in self._caches if name in modules]),
        )

    def _choose_format(self, topology: Topology, merged: list[LayerCache] | None = None) -> CacheFormat:
        stages = [merged] if merged else [stage.layers for stage in self._stages]
        found = choose_format(stages, topology, self._engine.model_config.get_total_num_kv_heads())
        # With vLLM before 0.35, the fingerprint omits the layers' order in memory, because adding it would change the keys of
        # blocks that are already stored.
        placement = describe_placement(stages, found) if has_manager_configs(self._config) else ()
        return replace(found, traits=found.traits + placement)

    def _choose_handoff_format(self) -> CacheFormat:
        topology = self._topology
        stages = [stage.layers for stage in self._stages]
        if self._reshard:
            found = choose_resharded_format([*chain.from_iterable(stages)], self._shards, topology, self.find_memory().nbytes)
        elif self.is_packed and len(stages) > 1:
            is_block_major = str(self._engine.cache_config.kv_cache_layout).startswith("B")
            found = self._choose_format(replace(topology, pp_rank=0, pp_size=1), merge_stages(stages, is_block_major))
        else:
            found = self._choose_format(topology)
        return replace(found, traits=found.traits + self._describe_interleaving())

    def _describe_interleaving(self) -> tuple[str, ...]:
        """Return a fingerprint clause if decode context parallelism interleaves tokens among ranks within a block."""
        parallel = self._engine.parallel_config
        size = self._topology.dcp_size
        blocks = {group.blocks.block_tokens for group in self._groups if group.is_dcp_sharded}
        if size == 1 or blocks <= {parallel.cp_kv_cache_interleave_size}:
            return ()
        trait = f"--decode-context-parallel-size {size} --cp-kv-cache-interleave-size {parallel.cp_kv_cache_interleave_size}"
        # Which tokens a unit holds then depends on the block size.
        return (f"{trait} --block-size {max(blocks)}" if self._is_secondary else trait,)

    def _describe_model(self) -> Model:
        topology = self._topology
        heads = self.format.layout.total_heads
        num_held = len(find_held_shards(heads, topology.tp_rank, topology.tp_size))
        found = sorted((layer.name, number, layer) for number, stage in enumerate(self._stages) for layer in stage.layers)
        layers = []
        for name, number, layer in found:
            group = self._groups[layer.group]
            stage = self._stages[number]
            units_per_head = self._shards[name].units_per_head
            whole = Part(0, heads, layer.page_bytes // layer.num_kernel_blocks // num_held)
            layers.append(
                Layer(
                    layer.group,
                    self._shards[name].parts if self._reshard else (whole,),
                    layer.view.offset,
                    layer.view.strides[0],
                    layer.view.shape[0],
                    layer.num_kernel_blocks * (units_per_head or 1),
                    group.is_dcp_sharded,
                    is_single_block=group.blocks.is_ring or name in stage.states,
                    units_per_head=units_per_head,
                )
            )
        stages = tuple(number for _, number, _ in found)
        sharding = Sharding(topology.tp_size, topology.pp_size, topology.pcp_size, topology.dcp_size, stages)
        return Model(tuple(layers), sharding, heads)


def read_groups(config: KVCacheConfig, dcp_size: int = 1) -> Groups:
    """Return the KV cache groups with the scheduler's block sizes, which span all decode-context-parallel ranks.

    Raises ConfigError if the connector cannot transfer one of the groups.
    """
    groups = read_cache_groups(config)
    members = [
        replace(group.blocks, block_tokens=group.blocks.block_tokens * (dcp_size if group.is_dcp_sharded else 1))
        for group in groups
    ]
    return Groups.of(members, max(group.num_held_back for group in groups))


def list_owned_caches(config: KVCacheConfig, caches: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Return the caches to transfer, group by group. Layers that share another's KV have none."""
    owners = {name for tensor in config.kv_cache_tensors for name in tensor.layers}
    groups = [group for group in read_cache_groups(config) if group.blocks.is_transferred]
    return {name: caches[name] for group in groups for name in group.specs if name in owners}


def read_layers(config: KVCacheConfig, caches: Mapping[str, torch.Tensor], modules: Mapping[str, Any]) -> list[LayerCache]:
    """Describe the layers that own a cache, group by group. ``modules`` is vLLM's static forward context."""
    owned = list_owned_caches(config, caches)
    memory = CacheMemory.of(owned.values())
    return [
        _read_layer(name, number, group, owned[name], memory.find_offset(owned[name]), modules[name])
        for number, group in enumerate(read_cache_groups(config))
        for name in group.specs
        if name in owned
    ]


def gather_stages(layers: T, num_stages: int) -> list[T]:
    """Return the ``layers`` of every pipeline stage. All stages must call this together."""
    stages = [layers] * num_stages
    if num_stages > 1:
        from torch.distributed import all_gather_object

        all_gather_object(stages, layers, group=get_process_groups().pp.cpu_group)
    return stages


def _read_layer(name: str, number: int, group: CacheGroup, cache: torch.Tensor, offset: int, module: Any) -> LayerCache:
    spec = group.specs[name]
    item = cache.itemsize
    num_kernel_blocks = len(cache) // group.num_blocks
    view = View(offset, tuple(cache.shape), tuple(stride * item for stride in cache.stride()))
    dtype = None
    if is_state(spec):
        is_replicated = spec.tp_replicated
        details = f"{spec.shapes} {spec.dtypes}"
    else:
        is_replicated = is_latent(spec) or (group.blocks.is_ring and spec.max_tp_shards == 1)
        is_token_major = view.shape[1] > 1 and view.strides[1] < view.strides[2]
        details = f"{spec.kv_quant_mode.name} {is_token_major}"
        # Only a page of plain [heads, tokens, content] gets a dtype, and all others are transferred as opaque bytes. That
        # includes the per-request circular buffers of some models, whose heads are not always sharded across tensor-parallel
        # ranks.
        if view.shape[2] == spec.block_size and not group.blocks.is_ring:
            dtype = _FLOAT_TYPES.get(str(cache.dtype), DType.UINT8 if _is_plain_fp8(spec) else None)
    return LayerCache(
        name=name,
        group=number,
        view=view,
        block_tokens=spec.block_size,
        block_stride=view.strides[0] * num_kernel_blocks,
        page_bytes=prod(view.shape[1:]) * item * num_kernel_blocks,
        dtype=dtype,
        is_replicated=is_replicated,
        spec=f"{group.blocks} {spec!r}",
        encoding=f"{cache.dtype} {view.shape[2:]} {details}",
        scales=_read_scales(module) if item == 1 else (),
        padded_bytes=spec.page_size_bytes,
    )


def _is_plain_fp8(spec: Any) -> bool:
    """Return whether pages have one byte per element and no embedded scales."""
    is_packed = spec.state_content_bytes is not None or spec.num_head_slots is not None
    return spec.kv_quant_mode.name == "FP8_PER_TENSOR" and not is_packed


def _read_scales(module: Any) -> tuple[float, ...]:
    """Return a layer's per-tensor KV quantization scales, for the fingerprint.

    Per-head scales are left out, because they differ between ranks. They are checked only as part of the model's weights.
    """
    scales = (getattr(module, name, None) for name in ("_k_scale", "_v_scale"))
    return tuple(float(scale) for scale in scales if scale is not None and scale.numel() == 1)


@dataclass(frozen=True, slots=True)
class LayerShards:
    """Describes how tensor parallelism divides a layer's KV among ranks.

    ``parts`` lists the byte ranges within one attention-kernel block. Each range is split into shards of equal size.

    Attributes:
        encoding: What the bytes mean, in terms that are the same for all parallel sizes.
        is_known: False if the page's structure is unknown. Each rank's page then counts as one shard, and can be handed off only
            to an engine with the same tensor-parallel size.
        units_per_head: If not 0, each head is cut by tokens into this many units, and ``parts`` has the size of one.
    """

    parts: tuple[Part, ...]
    encoding: str
    is_known: bool = True
    units_per_head: int = 0


def read_shards(
    engine: VllmConfig, group: CacheGroup, layer: LayerCache, module: Any, *, only_plain: bool = False
) -> LayerShards:
    """Return how tensor parallelism shards a layer's KV. ``module`` is its entry in vLLM's static forward context.

    With ``only_plain``, a page is divided by head only if its attention backend is a plain one.
    """
    spec = group.specs[layer.name]
    tp_size = engine.parallel_config.tensor_parallel_size
    nbytes = layer.page_bytes // layer.num_kernel_blocks
    num_heads = layer.view.shape[1]
    # Assume that a layer's per-request circular buffer is identical on all tensor-parallel ranks. A wrong assumption is safe: a
    # sharded buffer's size depends on the TP size, so instances of different TP sizes get different fingerprints and refuse each
    # other's KV.
    if layer.is_replicated or group.blocks.is_ring:
        return LayerShards((Part(0, 1, nbytes),), layer.encoding)
    if is_state(spec):
        if parts := _split_state(spec, module, tp_size):
            return LayerShards(parts, f"{spec.dtypes} {spec.shapes[0][0] > spec.shapes[0][1]}")
    elif _has_contiguous_heads(spec, layer, module, only_plain=only_plain):
        num_shards = num_heads * tp_size if num_heads > 1 else min(tp_size, _count_heads(engine, spec, module))
        return LayerShards((Part(0, num_shards, nbytes // num_heads),), layer.encoding)
    return LayerShards((Part(0, tp_size, nbytes),), layer.encoding, is_known=False)


def _has_token_rows(spec: Any, layer: LayerCache, module: Any) -> bool:
    """Return whether each head of a page has one self-contained row per token. CPU kernels, which have an ISA, reorder keys."""
    if is_state(spec) or not has_plain_pages(module) or getattr(module, "isa", None):
        return False
    is_unquantized = spec.kv_quant_mode.name == "NONE" and spec.state_content_bytes is None
    has_all_tokens = layer.view.shape[2] * layer.num_kernel_blocks == layer.block_tokens
    is_plain = has_all_tokens and (is_unquantized or _is_plain_fp8(spec))
    return is_plain and _has_contiguous_heads(spec, layer, module, only_plain=True)


def _cut_by_tokens(shards: LayerShards, layer: LayerCache) -> LayerShards:
    """Describe a layer's heads in units that do not depend on its kernel blocks, if those allow it.

    vLLM derives a hybrid model's block size from the size of a rank's state, so it differs between tensor-parallel sizes.
    """
    _, num_heads, num_tokens, width = layer.view.shape
    num_units, remainder = divmod(num_tokens, _TOKENS_PER_UNIT)
    if remainder or (layer.is_replicated and num_heads > 1):
        return shards
    [part] = shards.parts
    unit = replace(part, shard_bytes=part.shard_bytes // num_units)
    encoding = shards.encoding.replace(str((num_tokens, width)), str((_TOKENS_PER_UNIT, width)))
    return LayerShards((unit,), encoding, units_per_head=num_units)


def _split_state(spec: Any, module: Any, tp_size: int) -> tuple[Part, ...]:
    if spec.mamba_type.name not in ("MAMBA2", "GDN_ATTN"):
        return ()
    is_mamba = spec.mamba_type.name == "MAMBA2"
    if slices := read_state_slices(spec):
        return _group_by_head(slices, spec.shapes[-1], tp_size, values_first=is_mamba)
    return split_state(
        spec.shapes,
        [dtype.itemsize for dtype in spec.dtypes],
        tp_size,
        values_first=is_mamba,
        # Read the model's number of Mamba-2 groups from the mixer's norm layer. The mixer's own n_groups is unsuitable, because
        # it also counts the copies of groups that vLLM adds for tensor parallelism.
        has_one_group=is_mamba and getattr(getattr(module, "norm", None), "n_groups", None) == 1,
        alignment=get_state_alignment(spec),
    )


def _group_by_head(slices: Sequence[StateSlice], shape: Sequence[int], tp_size: int, *, values_first: bool) -> tuple[Part, ...]:
    """Describe how a Mamba-2 or gated delta net state is split across tensor-parallel ranks, as byte ranges of heads.

    ``slices`` is vLLM's description of the split, which counts channels. Older vLLM releases provide none, so kvferry derives one
    for them, which counts heads. Peers can exchange KV only if their descriptions match, so this converts channels to heads.

    The result is empty unless there are four slices: three for the convolution state's projections, and then one for the
    recurrent state, whose shape is ``shape``.
    """
    if len(slices) != 4 or len(shape) != 3:
        return ()
    _, value_size, key_size = shape
    widths = (value_size, key_size, key_size, 1) if values_first else (key_size, key_size, value_size, 1)
    parts = []
    for each, width in zip(slices, widths, strict=True):
        if each.num_channels % width:
            return ()
        num_heads = each.num_channels // width * min(tp_size, each.max_shards or tp_size)
        parts += [Part(offset, num_heads, width * each.channel_bytes) for offset in each.offsets]
    return tuple(sorted(parts, key=lambda part: part.offset))


def _has_contiguous_heads(spec: Any, layer: LayerCache, module: Any, *, only_plain: bool) -> bool:
    _, heads, tokens, _ = layer.view.shape
    is_head_major = heads == 1 or tokens == 1 or layer.view.strides[1] > layer.view.strides[2]
    [kind] = classify_pages(list_backends([module]))
    is_divisible = kind is PageKind.PLAIN or (kind is PageKind.BY_HEAD and not only_plain)
    return is_head_major and spec.num_head_slots is None and (heads == 1 or is_divisible)


def _count_heads(engine: VllmConfig, spec: Any, module: Any) -> int:
    """Return a layer's number of KV heads in the whole model, for a rank that holds one head, possibly a replicated one.

    The number is inferred and may be wrong, but that cannot corrupt KV. Instances that infer different numbers have different
    fingerprints and refuse each other's KV. If both infer too few heads, they mistake several prefill ranks for replicas. A
    decode rank still reads the right one, because it picks the replica at its own relative position in the tensor-parallel group.
    """
    # If vLLM's KV cache spec says into how many shards the layer can be split (max_tp_shards), use that as its head count. The
    # model's number of KV heads is wrong for some layers, such as a sparse-attention indexer.
    if spec.max_tp_shards or not hasattr(module, "num_kv_heads"):
        return int(spec.max_tp_shards or 1)
    draft = engine.speculative_config and engine.speculative_config.draft_model_config
    return int((draft if draft and engine.model_config.use_mla else engine.model_config).get_total_num_kv_heads())


def choose_resharded_format(
    layers: Sequence[LayerCache], shards: Mapping[str, LayerShards], topology: Topology, cache_bytes: int
) -> CacheFormat:
    """Return the hand-off format for the setting ``reshard``, which is the same for all parallel sizes.

    ``layers`` has the layers of all pipeline stages.
    """
    layers = sorted(layers, key=lambda layer: layer.name)
    parts = {layer.name: [(part.num_shards, part.shard_bytes) for part in shards[layer.name].parts] for layer in layers}
    slot_bytes = max(_MIN_SLOT_BYTES, *(count * size for each in parts.values() for count, size in each))
    layout = Layout(
        layers=1,
        tensors=1,
        heads=1,
        head_dim=-(-slot_bytes // _TOKENS_PER_SLOT),
        dtype=DType.UINT8,
        block_tokens=_TOKENS_PER_SLOT,
        blocks=-(-cache_bytes // slot_bytes),
        order=FUSED,
        tp_rank=topology.tp_rank,
        tp_size=topology.tp_size,
        head_copies=topology.tp_size,
    )
    content = hash_values(*(f"{name} {each} {shards[name].encoding}" for name, each in parts.items()))
    unit_rows = {layer.view.shape[2] // (shards[layer.name].units_per_head or 1) for layer in layers}
    rows = " and ".join(map(str, sorted(unit_rows - {1})))
    traits = [f"opaque pages ({content})", f"reshard with kernel blocks of {rows or 1} rows"]
    if not all(each.is_known for each in shards.values()):
        traits.append(f"--tensor-parallel-size {topology.tp_size}")
    return CacheFormat(layout, (1,) * (1 + max(layer.group for layer in layers)), (*traits, *describe_scales(layers)))
