"""The fields of vLLM's configuration objects that the connector's identity code reads, with vLLM's defaults."""

from types import SimpleNamespace


def engine_config(**model_fields):
    unset = ("revision", "quantization", "quantization_config", "hf_config_path", "multimodal_config")
    model = dict.fromkeys(unset) | {"dtype": "float16", "model_weights": "", "hf_overrides": {}, "model_class_overrides": {}}
    return SimpleNamespace(
        model_config=SimpleNamespace(**{**model, "hf_text_config": SimpleNamespace(to_dict=dict), **model_fields}),
        cache_config=SimpleNamespace(cache_dtype="auto", kv_cache_dtype_skip_layers=[], enable_prefix_caching=True),
        attention_config=SimpleNamespace(use_non_causal=False),
        load_config=SimpleNamespace(load_format="auto", download_dir=None),
        parallel_config=SimpleNamespace(enable_eplb=False, worker_extension_cls=""),
        weight_transfer_config=SimpleNamespace(backend="nccl"),
        lora_config=None,
    )


def attention_layer(backend="CPU_ATTN", isa=""):
    return SimpleNamespace(isa=isa, get_attn_backend=lambda: SimpleNamespace(get_name=lambda: backend))
