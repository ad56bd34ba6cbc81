"""``python -m tests.benchmarks audit``, on the model that needs no download."""

import json

import pytest
import torch

from tests.benchmarks.audit.arithmetic import round_to_fp8
from tests.benchmarks.runner import run_benchmark


def test_fp8_is_rounded_as_torch_does():
    values = torch.arange(-(1 << 15), 1 << 15).short().view(torch.bfloat16).nan_to_num()
    assert torch.equal(round_to_fp8(values), values.clamp(-448, 448).to(torch.float8_e4m3fn).bfloat16())


@pytest.mark.extended
def test_kv_audit_of_a_hybrid_model_has_no_false_alarm_and_misses_no_injected_fault(capsys):
    assert run_benchmark(["audit", "--model=random-hybrid", "--precision=fp8-kv", "--prompts=1", "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    assert result["honest"] == {"right": 12}
    assert result["max_honest_error"] > 0.02
    assert [each["found"] for each in result["faults"].values()] == [2] * 7
