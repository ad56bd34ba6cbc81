"""Checks that ordinary engine configurations still compute their released fingerprints, layouts and block keys."""

import pytest

from kvferry.workers.models import fingerprint
from tests.compat import engines, golden, snapshots

VLLM_CASES = [(release, name) for release in snapshots.RELEASES for name in snapshots.load("keys", release) if "vllm" in name]


@pytest.mark.parametrize("release", snapshots.RELEASES)
def test_reference_engine_fingerprint_equals_that_of_each_release(release):
    assert fingerprint(engines.MODEL, "torch.float32").to_json() == snapshots.load("keys", release)["reference"]["fingerprint"]


@pytest.mark.parametrize(("release", "name"), VLLM_CASES)
def test_vllm_fingerprints_equal_those_of_each_release(release, name):
    assert golden.describe_identity(*engines.identify_vllm(name)) == snapshots.load("keys", release)[name]
