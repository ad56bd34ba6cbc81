"""A burst beyond the decode instance's batch size."""

from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from tests.sglang.checks import PROMPTS

pytestmark = pytest.mark.sglang_ci


def test_burst_of_four_batches_gets_the_same_tokens(fleet):
    def generate(_):
        sampling = {"max_new_tokens": 16, "temperature": 0, "ignore_eos": True}
        response = fleet.router.post("/generate", input_ids=PROMPTS[0][:20], sampling_params=sampling)
        return response.raise_for_status().json()["output_ids"]

    expected = generate(0)
    with ThreadPoolExecutor(32) as threads:
        assert list(threads.map(generate, range(32))) == [expected] * 32


def test_decode_instance_reports_what_the_router_reads_about_its_batch(fleet):
    [load] = httpx.get(f"{fleet.decode.url}/v1/loads", trust_env=False, timeout=60).json()["loads"]
    assert load["max_running_requests"] == 8
    assert "decode_transfer_queue_reqs" in load["disaggregation"]
    assert "total_prefill_uncached_tokens" in load
