"""Decides how the ranks of a host divide the stored pages of each HiCache host pool, and in which format they store them.

The ranks share one store pool, in which a block looks like the page of a single rank that holds all their KV heads. If they have
all the model's heads, the blocks and keys equal those of a server without tensor parallelism, so servers of different TP sizes
can share them.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Any

from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.workers.client import KVSpec
from kvferry.workers.device.pages import Bytes
from kvferry.workers.session.sharing import Share
from kvferry.workers.sglang.compat.storage import MHATokenToKVPoolHost, count_model_heads, get_parallel, read_conv_sections
from kvferry.workers.sglang.store.host_pool import count_rows, view_states


class Sharding(Enum):
    """How tensor parallelism divides a host pool."""

    ATTENTION = auto()
    """The host pool holds the cache of attention layers.

    K and V tensors are sharded by KV head. Other data, such as an MLA latent, is treated as replicated across tensor-parallel
    ranks if the model's main KV pool is replicated.
    """
    REPLICATED = auto()
    RECURRENT = auto()
    """The host pool holds recurrent states, such as Mamba's.

    They are stored by head if SGLang reports how they are split across TP ranks. Otherwise each rank stores its own pages.
    """
    PER_RANK = auto()
    """Each rank stores its own pages, which hit only at the same TP size. That is always safe, so unknown pools use it."""


_DEEPSEEK_V4 = (
    *(f"c{ratio}{kind}" for ratio in (1, 2, 4) for kind in ("", "_indexer", "_indexer_scale")),
    *("c128", "c4_rope", "c128_rope", "c4_state", "c4_indexer_state", "c128_state"),
)
POOLS = {
    **dict.fromkeys(("kv", "swa", "draft", "draft_indexer", "draft_swa"), Sharding.ATTENTION),
    **dict.fromkeys(
        ("ernie55_mla", "ernie55_mla_indexer", *(f"deepseek_v4_{name}" for name in _DEEPSEEK_V4)), Sharding.ATTENTION
    ),
    **dict.fromkeys(("indexer", "indexer_scale"), Sharding.REPLICATED),
    "mamba": Sharding.RECURRENT,
}
"""The sharding of each host pool, by the value of SGLang's ``PoolName``."""


def count_host_ranks(config: Any) -> int:
    """Return the number of consecutive ranks on this host that cache the same tokens and layers."""
    parallel = get_parallel()
    if config.attn_cp_size > 1:
        return 1
    return math.gcd(config.tp_size, max(1, parallel.tp_size * parallel.pp_size // parallel.nnodes))


def share_host_pool(config: Any, name: str, pool: Any, num_ranks: int) -> Share | None:
    """Return which KV heads this rank writes, if ``num_ranks`` ranks combine their HiCache pages into shared store blocks.

    Returns None if the pages of ``pool`` cannot be divided by head among that many ranks. A pool that is identical on all ranks
    is treated as having one head.

    In the result's ``layout``, only the division of heads among ranks is meaningful. The other dimensions are placeholders.
    """
    sharding = POOLS.get(name, Sharding.PER_RANK)
    size = config.tp_size
    if sharding is Sharding.PER_RANK or config.attn_cp_size > 1:
        return None
    if sharding is Sharding.RECURRENT:
        if not (states := view_states(pool, size, *read_conv_sections())):
            return None
        heads = states[0].shape[1]
        copies = 1
    elif isinstance(pool, MHATokenToKVPoolHost):
        if sharding is not Sharding.ATTENTION or not count_rows(pool):
            return None
        heads = pool.head_num
        copies = _count_copies(name, pool, size)
    elif sharding is Sharding.REPLICATED or getattr(config, "rank_replicated", False):
        heads = 1
        copies = size
    else:
        return None
    share = Share.fit(Layout(1, 1, heads, 1, DType.UINT8, 1, tp_rank=config.tp_rank, tp_size=size, head_copies=copies), num_ranks)
    return share if share.num_ranks == num_ranks else None


def share_by_rank(config: Any, num_ranks: int = 1) -> Share:
    """Return this rank's slice of a store block that is divided evenly among ``num_ranks`` tensor-parallel ranks.

    Each rank writes its own slice, even if other ranks hold the same KV heads.
    """
    return Share(Layout(1, 1, 1, 1, DType.UINT8, 1, tp_rank=config.tp_rank, tp_size=config.tp_size), num_ranks)


def locate_shard(share: Share) -> tuple[int, int]:
    """Treat the ranks that share a store pool as one merged rank, and return its (TP rank, TP size).

    For example, ranks 4 to 7 of 8, each with different KV heads, give (1, 2).
    """
    whole = share.pool_layout
    return whole.tp_rank // whole.head_copies, whole.tp_size // whole.head_copies


@dataclass(frozen=True, slots=True)
class KVFormat:
    """Builds the ``KVSpec`` under which a rank stores its main host ``pool``. Stored keys depend on it, so it must not change."""

    config: Any
    pool: Any
    spans: Sequence[Bytes]
    model: Fingerprint

    def build_whole_spec(self, share: Share) -> KVSpec:
        return self.build_spec(*locate_shard(share), share.num_parts)

    def list_shards(self, share: Share) -> list[KVSpec]:
        """Return the per-rank KV formats of earlier kvferry versions, so that the data that they stored can be converted.

        Those versions stored each tensor-parallel rank's slice of a block separately.
        """
        # A HiCache page consists of several memory ranges, such as one per layer. Earlier kvferry versions could not store pages
        # whose ranges differ in size, so such a pool has no old data to convert.
        if len({span[0].size for span in self.spans}) > 1:
            return []
        first = self.config.tp_rank - share.index
        return [self.build_spec(first + part * share.num_copies, self.config.tp_size) for part in range(share.num_parts)]

    def build_spec(self, rank: int, size: int, num_parts: int = 1) -> KVSpec:
        """Return the format (``KVSpec``) in which TP rank ``rank`` of ``size`` stores its HiCache pages.

        Ranks that share a store pool act as one merged rank, and ``rank`` and ``size`` then count merged ranks. ``num_parts`` is
        the number of ranks whose pages make up one stored block.
        """
        config = self.config
        pool = self.pool
        sizes = [span[0].size for span in self.spans]
        # This description of the page format is hashed into the store's block keys. Rewording it would make stored KV
        # unreachable.
        page_format = (
            f"{self.model.dtype}, HiCache {pool.layout} {pool.dtype} {pool.storage_format_tag or 'plain'}, "
            f"tp {rank}/{size}, pp {config.pp_rank}/{config.pp_size}, "
            f"cp {config.attn_cp_rank}/{config.attn_cp_size}, layers {pool.start_layer}+{pool.layer_num}"
        )
        num_layers = len(sizes) if len(set(sizes)) == 1 and sizes[0] % pool.page_size == 0 else 1
        return KVSpec(
            replace(self.model, dtype=page_format),
            layers=num_layers,
            heads=1,
            head_dim=sum(sizes) * num_parts // num_layers // pool.page_size,
            dtype="uint8",
            block_tokens=pool.page_size,
            latent=True,
            tp_rank=rank,
            tp_size=size,
        )


def _count_copies(name: str, pool: Any, tp_size: int) -> int:
    """Return the number of ranks that hold the same heads, or 1 if that is unknown.

    Assuming 1 is safe, and costs only memory and the hits at other TP sizes.
    """
    # Ranks can hold copies of the same KV head only if each has a single head. Counting the copies needs the total number of
    # heads, which is known only for the target model's attention layers, so assume no copies for any other pool.
    if pool.head_num > 1 or name not in ("kv", "swa") or pool.layer_num != pool.target_layer_num:
        return 1
    num_heads = count_model_heads(is_window=name == "swa")
    return tp_size // num_heads if num_heads and tp_size % num_heads == 0 else 1
