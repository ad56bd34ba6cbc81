"""Checks that ordinary engine configurations still compute their released fingerprints, layouts and block keys."""

import pytest

from kvferry.workers.models import fingerprint
from kvferry.workers.vllm.worker_side import _fingerprint
from tests.compat import engines, golden, snapshots


def test_reference_engine():
    assert fingerprint(engines.MODEL, "torch.float32").to_json() == snapshots.load("keys")["reference"]["fingerprint"]


@pytest.mark.parametrize("name", engines.VLLM_CASES)
def test_vllm(name):
    model, layout, packing, parts, groups = engines.configure_vllm(name)
    current = _fingerprint(engines.MODEL, model, layout, packing, parts, groups)
    assert golden.describe_identity(layout, current) == snapshots.load("keys")[name]
