"""Errors with which vLLM starts a stream of the Messages API, which has no status in its events."""

import json

import pytest

from tests.fakes.vllm import vllm_cluster


@pytest.mark.parametrize(
    ("kind", "num_attempts", "status"), [("overloaded_error", 2, 503), ("api_error", 2, 200), ("invalid_request_error", 1, 200)]
)
async def test_only_a_server_error_is_retried_on_another_instance(kind, num_attempts, status):
    event = json.dumps({"type": "error", "error": {"type": kind, "message": "not now"}})
    refusal = f"event: error\ndata: {event}\n\n"
    async with vllm_cluster(decode=[{"refusal": refusal}] * 2) as router:
        response = await router.http.post("/v1/messages", json={"model": "m", "messages": [], "stream": True})
        assert sum(len(each.asked) for each in router.decode) == num_attempts
    assert response.status_code == status
    assert response.text == refusal if status == 200 else "not now" in response.text
