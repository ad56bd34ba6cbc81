"""The cache specs that GPU models declare, in the form of the installed vLLM. Runs in vLLM's environment."""

from dataclasses import replace
from types import SimpleNamespace
from typing import NamedTuple

import torch
from vllm.model_executor.layers.mamba import mamba_utils
from vllm.v1 import kv_cache_interface as specs
from vllm.v1.attention.backends.registry import MambaAttentionBackendEnum
from vllm.v1.core import single_type_kv_cache_manager as managers

from tests.fakes.vllm_config import attention_layer
from tests.vllm.cache.gpu_configs import CONV_ROWS, STATES, TOTAL_HEADS

HAS_MANAGERS = hasattr(specs, "KVCacheLayerConfig")
# Each policy's manager, and the spec class that stood for it before there were managers.
_POLICIES = {
    "full": ("FullAttentionManager", "FullAttentionSpec"),
    "sliding": ("SlidingWindowManager", "SlidingWindowSpec"),
    "dflash": ("DFlashSlidingWindowManager", "SlidingWindowSpec"),
    "chunked": ("ChunkedLocalAttentionManager", "ChunkedLocalAttentionSpec"),
    "ring": ("CircularBufferManager", "CircularBufferSpec"),
    "rswa": ("RSWAManager", "RSWASpec"),
    "sink": ("SinkFullAttentionManager", "SinkFullAttentionSpec"),
}
_MLA_BACKENDS = {
    "v3.2": "FLASHMLA_SPARSE",
    "sparse": "FLASHMLA_SPARSE",
    "glm5": "FLASHINFER_MLA_SPARSE",
    "v4": "FLASHMLA_SPARSE_DSV4",
    "v4.1": "FLASHMLA_SPARSE_DSV41",
}


class Layer(NamedTuple):
    """``declared`` is what the layer gives vLLM. ``content`` is "state", "ring", or the KV heads of the whole model."""

    declared: object
    content: object
    backend: str


def declare(policy, fields, *, latent=False, **params):
    manager, spec = _POLICIES[policy]
    if HAS_MANAGERS:
        spec = specs.MLAAttentionSpec if latent else specs.AttentionSpec
        return getattr(managers, manager).layer_config(spec(**fields), **params)
    if latent:
        spec = {"full": "MLAAttentionSpec", "sliding": "SlidingWindowMLASpec"}[policy]
    return getattr(specs, spec)(**fields, **params)


def get_spec(declared):
    return declared.spec if HAS_MANAGERS else declared


def declare_state(config, kind, page_bytes):
    backend = {"mamba": "MAMBA2_ATTN", "kimi": "KIMI_K3_KDA"}.get(config.model, "GDN_ATTN")
    *projections, (num_heads, head_elements) = STATES[kind]
    channels = sum(max(1, count // config.tp) * width for count, width in projections)
    conv = (channels, CONV_ROWS) if config.dim_first else (CONV_ROWS, channels)
    spec = specs.MambaSpec(
        block_size=config.block,
        shapes=(conv, (num_heads // config.tp, head_elements // 8, 8)),
        dtypes=(torch.bfloat16, torch.float32),
        page_size_padded=page_bytes,
        mamba_type=MambaAttentionBackendEnum["MAMBA2" if kind == "mamba" else "GDN_ATTN"],
    )
    if hasattr(mamba_utils, "create_conv_temporal_state_spec"):
        sizes = {str(number): max(1, count // config.tp) * width for number, (count, width) in enumerate(projections)}
        max_shards = {str(number): count for number, (count, _) in enumerate(projections)}
        spec = mamba_utils.create_conv_temporal_state_spec(spec, sizes, config.dim_first, max_shards)
    if HAS_MANAGERS:
        return Layer(managers.MambaManager.layer_config(spec, enable_prefix_caching=True), "state", backend)
    return Layer(replace(spec, mamba_cache_mode="align"), "state", backend)


def make_layers(config):
    """Return each layer of one tensor-parallel rank by name."""
    dtype = torch.bfloat16 if config.cache_dtype == "auto" else torch.uint8
    mla_backend = config.backend or _MLA_BACKENDS.get(config.model, "FLASHINFER_MLA")
    common = {"block_size": config.block, "dtype": dtype, "kv_quant_mode": specs.get_kv_quant_mode(config.cache_dtype)}

    def heads(policy="full", total=TOTAL_HEADS, head_size=32, backend=config.backend or "FLASH_ATTN", **params):
        fields = common | {"num_kv_heads": max(1, total // config.tp), "head_size": head_size}
        return Layer(declare(policy, fields, **params), total, backend)

    def latent(head_size, policy="full", params=(), backend=mla_backend, **fields):
        fields = common | {"num_kv_heads": 1, "max_tp_shards": 1, "head_size": head_size} | fields
        return Layer(declare(policy, fields, latent=True, **dict(params)), 1, backend)

    def ring(backend, **fields):
        return Layer(declare("ring", common | {"block_size": 4, "head_size": 24, "head_size_v": 0} | fields), "ring", backend)

    def state(kind, beside):
        return declare_state(config, kind, get_spec(beside.declared).page_size_bytes)

    def sparse():
        roles = specs.SparseCacheRole
        return [
            latent(576, cache_role=roles.SPARSE, topk_buffer_width=64),
            latent(128, backend="DEEPSEEK_V32_INDEXER", cache_role=roles.INDEXER),
        ]

    def minimax_m3():
        index_dtype = torch.float8_e4m3fn if config.indexer == "fp8" else torch.bfloat16
        keys = latent(32, backend="MINIMAX_M3_SPARSE_INDEXER", dtype=index_dtype, max_tp_shards=None, **unquantized)
        return [heads(), *[heads(backend="MINIMAX_M3_SPARSE"), keys] * 2]

    def deepseek_v4():
        key_bytes = 68 if config.indexer == "fp4" else 132
        compressor = {"block_size": 16, "dtype": torch.float32, **unquantized}
        return [
            latent(512, tokens_per_state=4, alignment=512),
            latent(key_bytes, backend="DEEPSEEK_V4_INDEXER", tokens_per_state=4, alignment=512, **unquantized),
            latent(128, "sliding", {"sliding_window": 8}, "CompressorBackend", alignment=512, **compressor),
            latent(512, "sliding", {"sliding_window": 40}, "DEEPSEEK_SPARSE_SWA", block_size=16, alignment=512),
        ] * 2

    def convolution():
        fields = common | {"block_size": 8, "num_kv_heads": TOTAL_HEADS // config.tp, "head_size": 128, "head_size_v": 0}
        return Layer(declare("sliding", fields, sliding_window=4), TOTAL_HEADS, "INKLING_SCONV_SWA")

    unquantized = {"kv_quant_mode": specs.KVQuantMode.NONE}
    full = heads()
    sliding = heads("sliding", sliding_window=40)
    mla = latent(576)
    replayed = {"sliding_window": 40, "bounded_replay": True}
    indexer = latent(132, backend="DEEPSEEK_V32_INDEXER", dtype=torch.uint8, kv_quant_mode=specs.KVQuantMode.NONE)
    layers = {
        "dense": lambda: [full] * 4,
        "mla": lambda: [mla] * 4,
        "v3.2": lambda: [indexer, latent(576, state_content_bytes=656, cache_dtype_str="fp8_ds_mla")] * 4,
        "sparse": lambda: sparse() * 3,
        "draft": lambda: [full] * 3 + [heads(total=2 * TOTAL_HEADS, head_size=48)],
        "mla draft": lambda: [mla] * 3 + [full],
        "sliding": lambda: [sliding, full] * 2,
        "uneven": lambda: [sliding, sliding, full] * 3 + [sliding] * 2,
        "mixed groups": lambda: [sliding, heads(head_size=64)] * 2,
        "chunked": lambda: [heads("chunked", attention_chunk_size=32), full] * 2,
        "rswa": lambda: [heads("rswa", rswa_window=32)] * 2,
        "sink": lambda: [heads("sink", sink_len=config.block)] * 2,
        "dflash": lambda: [full, heads("dflash", sliding_window=40)],
        "gdn": lambda: [state("gdn", full)] * 2 + [full],
        "mamba": lambda: [state("mamba", full), full] * 2,
        "kimi": lambda: [state("gdn", mla)] * 2 + [mla],
        "v4.1": lambda: (
            [
                latent(96),
                latent(64, "sliding", replayed, "DEEPSEEK_SPARSE_SWA"),
                ring("CompressorBackend", num_kv_heads=1, max_tp_shards=1),
            ]
            * 2
        ),
        "glm5": lambda: [state("gdn", mla), mla, indexer, ring("KPOOL_TAIL", num_kv_heads=2, dcp_sharded=False)],
        "inkling": lambda: [sliding, convolution(), full],
        "m3": minimax_m3,
        "v4": deepseek_v4,
    }[config.model]()
    if config.has_drafter:
        layers.append(heads(backend="FLASH_ATTN") if config.model == "m3" else layers[-1])
    return {f"model.layers.{number}.attn": layer for number, layer in enumerate(layers)}


def make_modules(config, layers):
    """Return vLLM's static forward context."""
    return {name: make_module(config, layer.backend) for name, layer in layers.items()}


def make_module(config, backend):
    module = attention_layer(backend)
    module._k_scale = torch.tensor(config.scale)
    module.num_kv_heads = max(1, TOTAL_HEADS // config.tp)
    module.norm = SimpleNamespace(n_groups=STATES["mamba"][1][0])
    return module
