"""Re-exports SGLang's interface for HiCache storage backends.

Importing this module checks that the installed SGLang is compatible, because no plugin hook runs before SGLang loads a backend.
"""

from kvferry.workers.sglang.checks import require_core
from kvferry.workers.sglang.checks.places import Place

require_core(Place.STORE)

from sglang.srt.configs.model_config import ModelConfig  # noqa: E402
from sglang.srt.mem_cache.hicache_storage import HiCacheStorage  # noqa: E402
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost  # noqa: E402
from sglang.srt.runtime_context import get_parallel, get_server_args  # noqa: E402

from kvferry.workers.sglang.compat.runtime import protect_routed_experts  # noqa: E402

__all__ = [
    "HiCacheStorage",
    "MHATokenToKVPoolHost",
    "count_model_heads",
    "get_parallel",
    "make_lookup_result",
    "protect_routed_experts",
    "read_conv_sections",
]


def count_model_heads(*, is_window: bool) -> int:
    """Return the target model's number of KV heads, in its sliding-window layers or in the others."""
    model = ModelConfig.from_server_args(get_server_args())
    return int(model.get_swa_num_kv_heads(1) if is_window else model.get_total_num_kv_heads())


def read_conv_sections() -> tuple[list[int], int]:
    """Return how tensor parallelism shards the convolution state of a recurrent layer, as (section sizes, channel axis).

    The state's channels consist of sections, each of which is split across the ranks on its own. The list of sizes is empty if
    SGLang does not report them, as for Mamba-2.
    """
    from sglang.srt.configs.hybrid_arch import mambaish_config

    config = mambaish_config(ModelConfig.from_server_args(get_server_args()))
    shape = None if config is None else config.mamba2_cache_params.shape
    return list(getattr(shape, "conv_shard_groups", None) or ()), getattr(shape, "conv_slice_axis", 0)


def make_lookup_result(num_pages: int, hits_by_pool: dict[str, int], restorable: list[int]) -> object:
    # Import locally, so that an SGLang version without PoolTransferResult still works for models with a single HiCache host pool.
    from sglang.srt.mem_cache.hicache_storage import PoolTransferResult

    return PoolTransferResult(num_pages, hits_by_pool, restorable)
