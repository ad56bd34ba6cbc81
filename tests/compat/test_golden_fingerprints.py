"""Checks that ordinary engine configurations still compute their released fingerprints, layouts and block keys."""

import pytest

from kvferry.workers.models import fingerprint
from kvferry.workers.vllm.identity.fingerprint import build_fingerprint
from tests.compat import engines, golden, snapshots
from tests.fakes.vllm_config import attention_layer, engine_config


def test_reference_engine():
    assert fingerprint(engines.MODEL, "torch.float32").to_json() == snapshots.load("keys")["reference"]["fingerprint"]


@pytest.mark.parametrize("name", engines.VLLM_CASES)
def test_vllm(name):
    model, layout, packing, parts, groups = engines.configure_vllm(name)
    base = fingerprint(engines.MODEL, model.dtype)
    current = build_fingerprint(base, engine_config(**vars(model)), layout, [attention_layer(isa=packing)], parts, groups)
    assert golden.describe_identity(layout, current) == snapshots.load("keys")[name]
