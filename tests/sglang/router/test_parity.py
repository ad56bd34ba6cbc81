"""The router over a pair or a pool answers as a single SGLang server does, on every route."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.sglang.support.checks import assert_idle, count_sent_bytes
from tests.sglang.support.corpus import CORPUS, PATHS, build_body
from tests.sglang.support.deployments import on_both
from tests.sglang.support.servers import wait_until
from tests.support.parity import Case


@on_both
@pytest.mark.parametrize("name", CORPUS)
def test_router_responses_equal_those_of_a_standalone_sglang_server(deployment, name):
    case = CORPUS[name]
    prefill = deployment.instances[0]
    sent = count_sent_bytes(prefill)
    case.compare(deployment.single.url, deployment.router.url)
    if case.handoffs and prefill.mode == "prefill":
        wait_until(lambda: count_sent_bytes(prefill) > sent, "KV was transferred", 10)


@on_both
@pytest.mark.parametrize("path", ["/server_info", "/get_server_info", "/v1/loads"])
def test_router_returns_sglangs_server_info_without_the_launch_command(deployment, path):
    router = deployment.router
    assert router.get(path).json().keys() == deployment.instances[-1].get(path).json().keys() - {"launch_command"}
    assert "launch_command" not in router.get(path).text


def abort_during_handoff(fleet, side, path, stream):
    """Abort a request on one instance, check that the router does not retry it, and return its response."""

    def has_started():
        return fleet.prefill.get("/v1/loads").json()["loads"][0]["num_used_tokens"]

    assert_idle(fleet.prefill, fleet.decode)
    body = build_body("x" * 800, path) | {"cache_salt": f"{side} {path[-8:]} {stream}".replace("/", ""), "stream": stream}
    retries = fleet.router.sum_metric("kvferry_request_retries_total")
    fleet.prefill.post("/slow_down", forward_sleep_time=1)  # The prompt takes seven steps.
    with ThreadPoolExecutor(1) as pool:
        try:
            sending = pool.submit(Case(path, body).send, fleet.router.url)
            wait_until(has_started, "prefill has started")
            getattr(fleet, side).post("/abort_request", abort_all=True).raise_for_status()
        finally:
            fleet.prefill.post("/slow_down", forward_sleep_time=None)
    response = sending.result()
    assert fleet.router.sum_metric("kvferry_request_retries_total") == retries
    return response


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("path", PATHS)
def test_abort_on_the_decode_instance_is_not_retried(fleet, path, stream):
    response = abort_during_handoff(fleet, "decode", path, stream)
    assert response.status_code == 200
    # As on a single server, the Messages API shows an abort only as a turn without output.
    assert ('"output_tokens":0' if path == "/v1/messages" else "abort") in response.text.lower()
    assert_idle(fleet.prefill, fleet.decode)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("path", PATHS)
def test_abort_on_the_prefill_instance_is_not_retried(fleet, path, stream):
    response = abort_during_handoff(fleet, "prefill", path, stream)
    last = json.loads([line for line in response.text.splitlines() if "{" in line][-1].removeprefix("data: "))
    if path == "/v1/messages":
        assert '{"type":"error"' in response.text
    elif path == "/v1/responses":
        assert last.get("response", last)["status"] == "failed"
    else:
        reason = last["meta_info"]["finish_reason"]["type"] if path == "/generate" else last["choices"][0]["finish_reason"]
        assert (response.status_code, reason) == (200, "abort")
    assert_idle(fleet.prefill, fleet.decode)
