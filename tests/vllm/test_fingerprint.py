"""Fingerprints built from vLLM's own configuration objects, for quantization that its CPU build cannot run."""

import json
import os
import subprocess

import pytest

from tests.vllm.conftest import PYTHON
from tests.vllm.engines import ENVIRONMENT

pytestmark = [pytest.mark.slow, pytest.mark.vllm_ci, pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

SCRIPT = """
import json
from vllm.config.quantization import resolve_quantization_config
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.workers.vllm.identity.fingerprint import build_fingerprint
from tests.fakes.vllm_config import attention_layer, engine_config

layout = Layout(layers=1, tensors=2, heads=1, head_dim=8, dtype=DType.FLOAT16, block_tokens=16)
names = []
for options in (None, {"ignore": ["model.layers.0.self_attn.qkv_proj"]}, {"linear": "fp8_per_block"}):
    config = resolve_quantization_config("fp8_per_tensor", options)
    assert " at 0x" not in repr(config), "its digest would differ between processes"
    engine = engine_config(quantization="fp8_per_tensor", quantization_config=config)
    names.append(build_fingerprint(Fingerprint("m", "r", "float16"), engine, layout, [attention_layer()]).quantization)
print(json.dumps(names))
"""


def test_online_quantization_config_enters_fingerprint():
    output = subprocess.check_output([PYTHON, "-c", SCRIPT], env=os.environ | ENVIRONMENT, text=True)
    names = json.loads(output.splitlines()[-1])
    assert names[0] == "fp8_per_tensor", "a scheme without options keeps its released keys"
    assert len(set(names)) == 3
