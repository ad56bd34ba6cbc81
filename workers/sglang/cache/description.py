"""Describes a rank's KV pools as kvferry's client registers them: as plain layers if possible, and otherwise as cache groups."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from kvferry.keys import Fingerprint
from kvferry.workers.client import KVSpec
from kvferry.workers.sglang.cache.groups import Groups
from kvferry.workers.sglang.cache.pools import check_stages, omit_draft, view_entries, view_layers
from kvferry.workers.sglang.checks import require_core
from kvferry.workers.sglang.checks.places import Place
from kvferry.workers.sglang.compat.runtime import gather_stages, get_parallel


@dataclass(frozen=True, slots=True)
class CacheDescription:
    """The ``spec`` of a client, and the ``arrays`` that it registers. ``groups`` is None for plain layers."""

    spec: KVSpec
    arrays: Sequence[Any]
    groups: Groups | None = None

    @property
    def num_shards(self) -> int:
        """The number of tensor-parallel shards, or 0 if the cache cannot be resharded."""
        return self.groups.num_shards if self.groups else self.spec.heads


def describe_cache(queue: Any, args: Any, fingerprint: Fingerprint, *, with_draft: bool = True) -> CacheDescription:
    """Describe the buffers in SGLang's ``KVArgs``. All pipeline stages must call this together."""
    parallel = get_parallel()
    ranks = {"block_tokens": args.page_size, "tp_rank": parallel.attn_tp_rank, "tp_size": parallel.attn_tp_size}
    layers = view_layers(queue, args, with_draft=with_draft)
    form = [(each.shape[1:], each.dtype) for each in layers[0]] if layers else []
    counts, forms = zip(*gather_stages((len(layers), form)), strict=True)
    if form and all(each == form for each in forms):
        spec = KVSpec(
            fingerprint,
            layers=len(layers),
            heads=1 if queue.is_mla_backend else queue.scheduler.model_config.get_total_num_kv_heads(),
            head_dim=layers[0][0].shape[-1],
            dtype=layers[0][0].dtype,
            latent=queue.is_mla_backend,
            first_layer=sum(counts[: parallel.pp_rank]),
            layers_after=sum(counts[parallel.pp_rank + 1 :]),
            **ranks,
        )
        return CacheDescription(spec, layers)
    require_core(Place.CACHE_GROUPS)
    check_stages(gather_stages(type(queue.scheduler.token_to_kv_pool_allocator).__name__))
    entries, geometry = view_entries(queue, args)
    groups = Groups(entries if with_draft else omit_draft(entries), geometry, gather_stages)
    # Cache groups are transferred as raw byte arrays, so the dimensions in their KVSpec are placeholders. Peers compare the
    # arrays' shapes separately. To make them also reject a different dtype or page layout, add those to the fingerprint.
    formats = ", ".join(map(str, (args.kv_cache_dtype_str, args.kv_layout, args.swa_kv_cache_layout, groups.dtypes)))
    fingerprint = replace(fingerprint, dtype=f"{fingerprint.dtype}, {formats}")
    spec = KVSpec(fingerprint, layers=1, heads=1, head_dim=1, dtype="uint8", **ranks)
    return CacheDescription(spec, groups.groups, groups)


def describe_target(queue: Any, args: Any, fingerprint: Fingerprint) -> CacheDescription | None:
    """Describe the cache as a server without the draft model would, or return None if the two cannot pair.

    As with SGLang's own backends, they cannot if the drafter has a cache group of its own. That is so for DeepSeek V4, where
    speculation also enlarges the target model's rings.
    """
    target = describe_cache(queue, args, fingerprint, with_draft=False)
    if target.groups and not all(group.arrays for group in target.groups.groups):
        return None
    return target
