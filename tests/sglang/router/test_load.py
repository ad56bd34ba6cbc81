"""A burst beyond the decode instance's batch size."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.sglang.support.checks import PROMPTS
from tests.sglang.support.deployments import on_both_and_roles_in_ci


@on_both_and_roles_in_ci
def test_burst_of_four_batches_gets_the_same_tokens(deployment):
    def generate(_):
        response = deployment.router.generate(PROMPTS[0][:20], 16)
        return response.raise_for_status().json()["output_ids"]

    expected = generate(0)
    with ThreadPoolExecutor(32) as threads:
        assert list(threads.map(generate, range(32))) == [expected] * 32


@pytest.mark.sglang_ci
def test_decode_instance_reports_what_the_router_reads_about_its_batch(fleet):
    [load] = fleet.decode.get("/v1/loads").json()["loads"]
    assert load["max_running_requests"] == 8
    assert "decode_transfer_queue_reqs" in load["disaggregation"]
    assert "total_prefill_uncached_tokens" in load
