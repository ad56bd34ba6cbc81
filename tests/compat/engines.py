"""Engine configurations whose fingerprints and layouts the golden data records."""

from dataclasses import replace
from types import SimpleNamespace

from kvferry.layout import DType
from kvferry.workers.models import fingerprint
from kvferry.workers.vllm.cache.format import View, layout_of
from kvferry.workers.vllm.identity.fingerprint import build_fingerprint
from tests.compat.snapshots import RELEASED
from tests.fakes.vllm_config import attention_layer, engine_config

MODEL = RELEASED / "model"
CONFIG = {"architectures": ["LlamaForCausalLM"], "num_hidden_layers": 2, "rope_theta": 10000.0, "transformers_version": "4.57.0"}
# Together, these cover every clause of the released vLLM fingerprint.
VLLM_CASES = {
    "vllm": {},
    "vllm packed keys": {"packing": "amx"},
    "vllm second rank": {"layout": {"tp_rank": 1, "tp_size": 2}},
    "vllm layer groups": {"groups": [["layers.2", "layers.0"], ["layers.1"]]},
    "vllm overrides": {"hf_overrides": {"rms_norm_eps": 0.001}},
    "vllm quantized": {"quantization": "fp8"},
    "vllm longrope": {"rope_scaling": {"type": "longrope", "long_factor": [1.0, 2.5], "short_factor": [1.0, 1.0]}},
    "vllm second stage": {"layout": {"first_layer": 2}},
    "vllm fp8 cache": {"cache_config": {"cache_dtype": "fp8_e4m3", "kv_cache_dtype_skip_layers": ["1", "0"]}},
    "vllm other backend": {"backend": "ROCM_ATTN"},
    "vllm other config": {"hf_config_path": "other"},
    "vllm other class": {"model_class_overrides": {"LlamaForCausalLM": "mine:Llama"}},
    "vllm non-causal": {"attention_config": {"use_non_causal": True}},
}


def identify_vllm(name, revision=None):
    """Return the layout and the fingerprint of a rank in one of the cases. ``revision`` replaces the checkpoint's digest."""
    case = VLLM_CASES[name]
    engine = engine_config(
        dtype="torch.bfloat16",
        max_model_len=8192,
        hf_text_config=SimpleNamespace(to_dict=lambda: CONFIG | {"rope_scaling": case.get("rope_scaling")}),
        hf_overrides=case.get("hf_overrides", {}),
        hf_config=SimpleNamespace(to_dict=lambda: CONFIG),
        hf_config_path=case.get("hf_config_path"),
        model_class_overrides=case.get("model_class_overrides", {}),
        quantization=case.get("quantization"),
        quantization_config=None,
    )
    for section in ("cache_config", "attention_config"):
        vars(getattr(engine, section)).update(case.get(section, {}))
    layout = layout_of([[View(layer * 1024, (16, 2, 4, 4), (64, 32, 8, 2)) for layer in range(2)]], DType.BFLOAT16)
    layout = replace(layout, **case.get("layout", {}))
    layers = [attention_layer(case.get("backend", "CPU_ATTN"), case.get("packing", ""))]
    model = fingerprint(MODEL, "torch.bfloat16")
    model = replace(model, revision=revision or model.revision)
    return layout, build_fingerprint(model, engine, layout, layers, case.get("groups", ()))
