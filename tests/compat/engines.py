"""Engine configurations whose fingerprints and layouts the golden data records."""

from dataclasses import replace
from types import SimpleNamespace

from kvferry.workers.vllm.parts import Parts

from kvferry.layout import DType
from kvferry.workers.vllm.views import View, layout_of
from tests.compat.snapshots import RELEASED

MODEL = RELEASED / "model"
CONFIG = {"architectures": ["LlamaForCausalLM"], "num_hidden_layers": 2, "rope_theta": 10000.0, "transformers_version": "4.57.0"}
# Together, these cover every clause of the released vLLM fingerprint.
VLLM_CASES = {
    "vllm": {},
    "vllm packed keys": {"packing": "amx"},
    "vllm second rank": {"parts": Parts(1, 2)},
    "vllm head shards": {"parts": Parts(1, 2, 2, True)},
    "vllm layer groups": {"groups": [["layers.2", "layers.0"], ["layers.1"]]},
    "vllm overrides": {"hf_overrides": {"rms_norm_eps": 0.001}},
    "vllm quantized": {"quantization": "fp8"},
    "vllm longrope": {"rope_scaling": {"type": "longrope", "long_factor": [1.0, 2.5], "short_factor": [1.0, 1.0]}},
}


def configure_vllm(name):
    """Return a stand-in for vLLM's ModelConfig, and the rank's layout, key packing, head shards and layer groups."""
    case = VLLM_CASES[name]
    model = SimpleNamespace(
        dtype="torch.bfloat16",
        max_model_len=8192,
        hf_text_config=SimpleNamespace(to_dict=lambda: CONFIG | {"rope_scaling": case.get("rope_scaling")}),
        hf_overrides=case.get("hf_overrides", {}),
        hf_config_path=None,
        model_class_overrides={},
        quantization=case.get("quantization"),
        quantization_config=None,
    )
    parts = case.get("parts", Parts())
    layout = layout_of([[View(layer * 1024, (16, 2, 4, 4), (64, 32, 8, 2)) for layer in range(2)]], DType.BFLOAT16)
    layout = replace(layout, tp_rank=parts.rank, tp_size=parts.ranks)
    return model, layout, case.get("packing", ""), parts, case.get("groups", ())
