"""Pairs of prefill and decode configurations whose KV caches only GPU backends create."""

from typing import NamedTuple

NUM_BLOCKS = 48
TOTAL_HEADS = 4
PROMPT_LENGTHS = range(5, 100)
# A state's projections and recurrent part: the number of heads or groups in the whole model, and the width of each.
STATES = {"mamba": ((8, 4), (1, 8), (1, 8), (8, 32)), "gdn": ((4, 8), (4, 8), (8, 4), (8, 32))}
CONV_ROWS = 3


class Config(NamedTuple):
    """``interleave`` 0 is the block size. ``dim_first`` is ``VLLM_SSM_CONV_STATE_LAYOUT=DS``.

    ``backend`` is the attention backend of the model's ordinary layers, if it is not the default.
    """

    model: str = "dense"
    cache_dtype: str = "auto"
    tp: int = 1
    pp: int = 1
    block: int = 16
    kernel_block: int = 0
    layout: str = "LBHNC"
    scale: float = 1.0
    lookahead: int = 0
    dcp: int = 1
    pcp: int = 1
    interleave: int = 0
    reshard: bool = False
    dim_first: bool = False
    hisparse: bool = False
    backend: str = ""
    has_drafter: bool = False
    indexer: str = ""


def pair(prefill, **decode):
    return prefill, prefill._replace(**decode)


COMPATIBLE = {
    "fp8 e4m3": pair(Config(cache_dtype="fp8", scale=0.5, tp=2), cache_dtype="fp8_e4m3", tp=1),
    "fp8 e5m2": pair(Config(cache_dtype="fp8_e5m2", pp=2), pp=1),
    "indexer": pair(Config("v3.2", "fp8_ds_mla", tp=2, pp=2, block=64), tp=1, pp=1),
    "indexer, block-major": pair(Config("v3.2", "fp8_ds_mla", block=64, layout="BLHNC"), tp=2),
    "block-major to layer-major": pair(Config(layout="BLHNC", tp=2), layout="LBHNC", tp=1),
    "layer-major to block-major": pair(Config(pp=2), layout="BLHNC", pp=1, tp=2),
    "block-major latents": pair(Config("mla", layout="BLHNC"), layout="LBHNC", tp=2),
    "block-major to layer-major, packed": pair(Config(layout="BLHNC", reshard=True, tp=2), layout="LBHNC", tp=1),
    "layer-major to block-major, packed": pair(Config("mla", tp=2), layout="BLHNC", dcp=2),
    "draft layer": pair(Config("draft", pp=2), pp=1, tp=2),
    "unequal pipelines": pair(Config(pp=4), pp=2),
    "multi-module MTP": pair(Config("sliding", lookahead=4), tp=2),
    "mixed groups": pair(Config("mixed groups", tp=2), tp=1),
    "Gemma 3 on H100": pair(Config("sliding", backend="TRITON_FLASH_ATTN"), tp=2),
    "chunked attention": pair(Config("chunked"), tp=2),
    "GDN with prefix caching": pair(Config("gdn", tp=2)),
    "smaller kernel blocks": pair(Config(block=64, kernel_block=16, tp=2)),
    "token-major pages": pair(Config(layout="LBNHC")),
    "larger decode blocks": pair(Config(tp=2), block=64, tp=1),
    "smaller decode blocks": pair(Config(cache_dtype="fp8", block=48), block=32),
    "MLA block sizes": pair(Config("mla", pp=2), block=32, pp=1),
    "reference window": pair(Config("rswa"), tp=2),
    "attention sinks": pair(Config("sink"), tp=2),
    "DFlash drafter": pair(Config("dflash"), tp=2),
    "ring and replayed window": pair(Config("v4.1", layout="BLHNC", tp=2), tp=1),
    "ring and GDN": pair(Config("glm5", layout="BLHNC", tp=2)),
    "ring and GDN, unequal TP": pair(Config("glm5", layout="BLHNC", tp=4, reshard=True), tp=2),
    "stages with groups": pair(Config("uneven", pp=3, tp=2), pp=1, tp=4),
    "stages with groups on both sides": pair(Config("uneven", pp=2, layout="BLHNC"), pp=3, tp=2),
    "stages with groups on decode": pair(Config("mixed groups", tp=2), pp=2, tp=1),
    "stages with a ring": pair(Config("v4.1", layout="BLHNC", pp=2), pp=1, tp=2),
    "stages with GDN": pair(Config("gdn", pp=3), pp=1),
    "equal DCP by token": pair(Config("mla", tp=2, dcp=2, interleave=1)),
    "DCP on decode": pair(Config("mla", tp=2), tp=4, dcp=4),
    "DCP on prefill": pair(Config("v3.2", "fp8_ds_mla", tp=4, dcp=4), tp=2, dcp=1),
    "unequal DCP": pair(Config("mla", tp=3, dcp=3), tp=2, dcp=2),
    "DCP with kernel blocks": pair(Config("mla", tp=2, dcp=2, block=32, kernel_block=16), tp=1, dcp=1),
    "DCP with KV heads": pair(Config(tp=8, dcp=2), tp=2, dcp=1),
    "DCP with GDN": pair(Config("kimi", tp=2, dcp=2)),
    "PCP": pair(Config("mla", pcp=2), pcp=1, tp=2),
    "PCP with KV heads": pair(Config(tp=2, pcp=2), pcp=1, tp=1),
    "PCP and DCP": pair(Config("mla", pcp=4, dcp=4), pcp=1, tp=2, dcp=2),
    "stages against DCP": pair(Config("mla", pp=2, reshard=True), pp=1, tp=2, dcp=2),
    "GDN, unequal TP": pair(Config("gdn", reshard=True), tp=4),
    "Mamba, unequal TP": pair(Config("mamba", tp=8, reshard=True, dim_first=True), tp=2),
    "MLA and GDN, unequal blocks": pair(Config("kimi", block=32, kernel_block=16, reshard=True), tp=2, block=16),
    "MLA and GDN, larger decode blocks": pair(Config("kimi", tp=2, kernel_block=16, reshard=True), tp=1, block=64),
    "draft heads under MLA": pair(Config("mla draft", layout="BLHNC", reshard=True), tp=2),
    "HiSparse on decode": pair(Config("sparse", block=64, kernel_block=64, reshard=True), hisparse=True, layout="BLHNC", tp=2),
}
# The pairs above that differ in tensor parallelism and must also share stored blocks.
SHARED_IN_STORE = (
    *("fp8 e4m3", "indexer, block-major", "block-major to layer-major", "block-major latents", "multi-module MTP"),
    *("mixed groups", "chunked attention", "reference window", "attention sinks", "DFlash drafter", "ring and replayed window"),
)
# The ranks of these pairs have a second staging pool, which they must use exactly if their tensor-parallel sizes differ.
RESHARDED = {
    "MiniMax M3": pair(Config("m3", "fp8", has_drafter=True), tp=4),
    "MiniMax M3, blocks larger than slots": pair(Config("m3", block=32), tp=2),
    "MiniMax M3 with reshard": pair(Config("m3", tp=4, reshard=True), tp=2),
    "MiniMax M3 with stages": pair(Config("m3", pp=2), pp=1, tp=2),
    "Qwen3.5": pair(Config("gdn"), tp=2),
    "Qwen3.5, unsplit blocks": pair(Config("gdn", "fp8", block=80, layout="BLHNC"), tp=2, block=32),
    "Qwen3.5, unequal blocks": pair(Config("gdn", tp=4, kernel_block=16, backend="FLASHINFER"), tp=1, block=64, kernel_block=32),
    "Qwen3.5, equal TP": pair(Config("gdn")),
    "GLM-5-Next": pair(Config("glm5", layout="BLHNC", tp=2), tp=1),
    "Kimi K3": pair(Config("kimi", tp=2, kernel_block=16), tp=1, block=32),
    "Kimi K3, unsplit blocks": pair(Config("kimi", tp=2, block=48, backend="FLASH_ATTN_MLA"), tp=1, block=64),
}
# The last item is what the decode instance must log.
INCOMPATIBLE = {
    "fp8 formats": (*pair(Config(cache_dtype="fp8"), cache_dtype="fp8_e5m2"), "--kv-cache-dtype fp8_e5m2"),
    "fp8 scales": (*pair(Config(cache_dtype="fp8"), scale=0.5), "KV scales"),
    "kernel blocks": (*pair(Config(block=64, kernel_block=16), kernel_block=32), "opaque pages"),
    "blocks split on one side": (*pair(Config(block=64), kernel_block=16), "only one side's backend splits its blocks"),
    "unknown backend": (*pair(Config(backend="NEW_ATTN"), tp=2), "same --tensor-parallel-size"),
    "unknown backend and states": (*pair(Config("gdn", backend="NEW_ATTN"), tp=2), "same --tensor-parallel-size"),
    "indexer block sizes": (*pair(Config("v3.2", "fp8_ds_mla", block=64), block=32), "--block-size"),
    "window block sizes": (*pair(Config("sliding"), block=32), "--block-size"),
    "reshard on one side": (*pair(Config("gdn"), reshard=True), "reshard"),
    "state layouts": (*pair(Config("gdn", reshard=True), dim_first=True), "reshard"),
    "DCP by token": (*pair(Config("mla", tp=2), dcp=2, interleave=1), "--cp-kv-cache-interleave-size"),
}
# These have second pools, but their pages cannot be cut into equal units.
NEED_EQUAL_BLOCKS = {
    "tokens interleaved by DCP": pair(Config("kimi", tp=2, dcp=2, interleave=1, block=48, kernel_block=16), tp=4, block=16),
    "rows that are not plain": pair(Config("gdn", backend="HPC_ATTN", block=32), tp=2, block=16),
}
# The fingerprints of these pairs match, so only the hand-off finds the difference.
REFUSED_LATE = {
    "stages against DCP": (*pair(Config("mla", pp=2), pp=1, tp=2, dcp=2), "pipeline parallelism"),
    "DCP against stages": (*pair(Config("mla", tp=2, dcp=2), tp=1, dcp=1, pp=2), "pipeline parallelism"),
    "DCP block sizes": (*pair(Config("mla"), tp=2, dcp=2, block=32), "--block-size"),
}
CONFIGS = list(
    dict.fromkeys(
        each
        for table in (COMPATIBLE, RESHARDED, INCOMPATIBLE, NEED_EQUAL_BLOCKS, REFUSED_LATE)
        for case in table.values()
        for each in case[:2]
    )
)
