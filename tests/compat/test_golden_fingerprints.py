"""Checks that ordinary engine configurations still compute their released fingerprints, layouts and block keys."""

from dataclasses import replace

import pytest

from kvferry.keys import Fingerprint
from kvferry.workers.models import fingerprint
from tests.compat import engines, golden, snapshots

# Only hand-offs with the removed setting max_tp_size had this fingerprint. Stored blocks did not.
REMOVED_CASE = "vllm head shards"
VLLM_CASES = [
    (release, name)
    for release in snapshots.RELEASES
    for name in snapshots.load("keys", release)
    if "vllm" in name and name != REMOVED_CASE
]


SAMPLED_REVISION = "39060e4710a223727035778c3082c58f"
"""The model's digest up to release 0.8, which could not tell all checkpoints apart."""
REVISION = "6889fa0929cc2c62f3a6a7204b76a26e"


def load_reference(release):
    return Fingerprint.from_json(snapshots.load("keys", release)["reference"]["fingerprint"])


@pytest.mark.parametrize("release", snapshots.RELEASES)
def test_reference_engine_fingerprint_equals_that_of_each_release_except_for_a_sampled_revision(release):
    released = load_reference(release)
    assert released.revision in (SAMPLED_REVISION, REVISION)
    assert fingerprint(engines.MODEL, "torch.float32") == replace(released, revision=REVISION)


@pytest.mark.parametrize(("release", "name"), VLLM_CASES)
def test_vllm_fingerprints_equal_those_of_each_release_for_the_same_revision(release, name):
    identity = engines.identify_vllm(name, load_reference(release).revision)
    assert golden.describe_identity(*identity) == snapshots.load("keys", release)[name]
