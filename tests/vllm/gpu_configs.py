"""Pairs of prefill and decode configurations whose KV caches only GPU backends create."""

from typing import NamedTuple

NUM_BLOCKS, TOTAL_HEADS = 32, 4
PROMPT_LENGTHS = range(5, 100)


class Config(NamedTuple):
    model: str = "dense"
    cache_dtype: str = "auto"
    tp: int = 1
    pp: int = 1
    block: int = 16
    kernel_block: int = 0
    layout: str = "LBHNC"
    scale: float = 1.0
    lookahead: int = 0


def pair(prefill, **decode):
    return prefill, prefill._replace(**decode)


COMPATIBLE = {
    "fp8 e4m3": pair(Config(cache_dtype="fp8", scale=0.5, tp=2), cache_dtype="fp8_e4m3", tp=1),
    "fp8 e5m2": pair(Config(cache_dtype="fp8_e5m2", pp=2), pp=1),
    "indexer": pair(Config("v3.2", "fp8_ds_mla", tp=2, pp=2, block=64), tp=1, pp=1),
    "indexer, block-major": pair(Config("v3.2", "fp8_ds_mla", block=64, layout="BLHNC"), tp=2),
    "draft layer": pair(Config("draft", pp=2), pp=1, tp=2),
    "unequal pipelines": pair(Config(pp=4), pp=2),
    "multi-module MTP": pair(Config("sliding", lookahead=4), tp=2),
    "mixed groups": pair(Config("mixed groups", tp=2), tp=1),
    "chunked attention": pair(Config("chunked"), tp=2),
    "GDN with prefix caching": pair(Config("gdn", tp=2)),
    "smaller kernel blocks": pair(Config(block=64, kernel_block=16, tp=2)),
    "token-major pages": pair(Config(layout="LBNHC")),
    "larger decode blocks": pair(Config(tp=2), block=64, tp=1),
    "smaller decode blocks": pair(Config(cache_dtype="fp8", block=48), block=32),
    "MLA block sizes": pair(Config("mla", pp=2), block=32, pp=1),
}
# The last item is what the decode instance must log.
INCOMPATIBLE = {
    "fp8 formats": (*pair(Config(cache_dtype="fp8"), cache_dtype="fp8_e5m2"), "--kv-cache-dtype fp8_e5m2"),
    "fp8 scales": (*pair(Config(cache_dtype="fp8"), scale=0.5), "KV scales"),
    "kernel blocks": (*pair(Config(block=64, kernel_block=16), kernel_block=32), "opaque pages"),
    "sharded state": (*pair(Config("gdn"), tp=2), "--tensor-parallel-size"),
    "indexer block sizes": (*pair(Config("v3.2", "fp8_ds_mla", block=64), block=32), "--block-size"),
    "window block sizes": (*pair(Config("sliding"), block=32), "--block-size"),
}
CONFIGS = list(dict.fromkeys(config for case in (*COMPATIBLE.values(), *INCOMPATIBLE.values()) for config in case[:2]))
