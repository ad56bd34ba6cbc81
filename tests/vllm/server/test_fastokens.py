"""Runs scripts/compare_fastokens.py on public tokenizers. Its findings must be those in docs/operate/ttft.md.

SGLang is tested here too, because its own suite has no network.
"""

import os
import re
import subprocess
from pathlib import Path

import pytest
from huggingface_hub import snapshot_download

from tests.sglang.support.servers import CPU_ENVIRONMENT
from tests.vllm.support.engines import ENVIRONMENT, preload_vllm
from tests.vllm.support.installed import OTHER_PYTHON, PYTHON

pytestmark = [pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

VLLM_PYTHON = OTHER_PYTHON or PYTHON  # vLLM 0.36 refuses the release of fastokens that the tests install.
SGLANG_PYTHON = max(Path(__file__).parents[3].glob(".venv-sglang-*/bin/python"), default=None)
SMOLLM = "HuggingFaceTB/SmolLM2-135M-Instruct"
GRANITE = "ibm-granite/granite-3.1-1b-a400m-instruct"
FINDINGS = {
    SMOLLM: ["IDs of control characters"],
    GRANITE: [],
    "allenai/OLMo-2-0425-1B-Instruct": [],
    "EleutherAI/pythia-70m": [],
    "openai-community/gpt2": [],
    "google-t5/t5-small": None,
}


def compare(python, environment, engine, models, *flags):
    """Return the kinds of checks that differ for each model, or None if fastokens cannot load it."""
    files = ["config.json", "tokenizer*", "*tokens*.json", "vocab.json", "merges.txt", "*.jinja"]
    folders = {model: snapshot_download(model, allow_patterns=files) for model in models}
    command = [python, "-m", "scripts.compare_fastokens", engine, *folders.values(), *flags]
    process = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, check=False)
    print(process.stdout, process.stderr)  # pytest shows this if the test fails.
    findings = {}
    for model, folder in folders.items():
        [(verdict, details)] = re.findall(rf"{re.escape(folder)}: (FAILS|.*backend fastokens).*((?:\n  .*)*)", process.stdout)
        findings[model] = None if verdict == "FAILS" else re.findall(r"\n  (.*?):", details)
    return findings


def test_fastokens_matches_the_standard_tokenizer_of_the_default_model_except_as_documented():
    assert compare(preload_vllm(VLLM_PYTHON), ENVIRONMENT, "vllm", [SMOLLM], "--texts=40") == {SMOLLM: FINDINGS[SMOLLM]}


def test_fastokens_differs_only_as_documented_on_all_models_with_vllm():
    assert compare(preload_vllm(VLLM_PYTHON), ENVIRONMENT, "vllm", FINDINGS) == FINDINGS | {GRANITE: ["decoded text"]}


@pytest.mark.skipif(not SGLANG_PYTHON, reason="needs SGLang: run make setup-sglang")
def test_fastokens_matches_sglangs_default_tokenizer_on_all_models_except_as_documented():
    findings = compare(SGLANG_PYTHON, CPU_ENVIRONMENT, "sglang", FINDINGS, "--seed=1", "--texts=200")
    assert {"IDs of digits", "IDs of control characters"} <= set(findings[SMOLLM])
    assert findings == FINDINGS | {SMOLLM: findings[SMOLLM]}
