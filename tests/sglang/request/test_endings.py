"""Requests that a real instance or its router ends early: by a timeout, by shedding load, or by disconnecting."""

import contextlib
import json
from concurrent.futures import ThreadPoolExecutor
from itertools import product

import httpx
import pytest

from tests.fakes.agent_streams import ONLY_BYTES, TEXT, build_case
from tests.sglang.support.checks import PROMPTS, assert_idle, count_held, open_room
from tests.sglang.support.corpus import PATHS, build_body
from tests.sglang.support.rollouts import send_trail, slowed
from tests.sglang.support.servers import ADMIN_KEY, Servers, http, wait_until

RETRIES = "kvferry_request_retries_total"


def build_long_body(path, *, stream):
    limit = {"/generate": {"sampling_params": {"temperature": 0}}, "/v1/responses": {"max_output_tokens": 100}}
    return build_body("long", path) | limit.get(path, {"max_tokens": 100}) | {"stream": stream}


def post_with_deadline(instance, path, **body):
    http.post(instance.url + path, json=body, headers={"authorization": f"Bearer {ADMIN_KEY}"}, timeout=60).raise_for_status()


@pytest.mark.sglang_ci
@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("path", PATHS)
def test_running_timeout_ends_a_request_without_a_retry_or_failover(agents, path, stream):
    num_retries = agents.router.sum_metric(RETRIES)
    with agents.servers.planting(when="timeout on decode", variable="SGLANG_REQ_RUNNING_TIMEOUT", is_decoding=True):
        response = agents.router.post(path, **build_long_body(path, stream=stream))
    assert "Request running timeout reached." in response.text
    assert response.status_code == (200 if stream else 503)
    assert agents.router.sum_metric(RETRIES) == num_retries


@pytest.mark.sglang_ci
def test_disconnect_during_a_replay_releases_the_model_lock(agents):
    decode = agents.decodes[0]
    case = build_case(TEXT, 150, ignore_eos=True, **ONLY_BYTES)
    records = send_trail(agents.prefill, decode, case)[:-5]
    body = case[1] | open_room(agents.prefill) | {"stream_options": None, "kvferry_trail": "\n".join(map(json.dumps, records))}
    with ThreadPoolExecutor(1) as pool:
        pool.submit(http.post, agents.prefill.url + TEXT, json=body, headers={"x-kvferry-trail": "prefill 1"})
        with http.stream("POST", decode.url + TEXT, json=body | {"stream": True}, headers={"x-kvferry-trail": "resume 1"}) as cut:
            cut.raise_for_status()
    try:
        post_with_deadline(decode, "/pause_generation", mode="abort")  # Like a weight update, this waits for the lock.
    finally:
        decode.post("/continue_generation")
    assert_idle(agents.prefill, decode)


def test_load_shedding_and_then_the_death_of_all_prefill_instances(tmp_path, model):
    with Servers(tmp_path, model) as servers:
        router = servers.start_router("router", "--placement=load")  # Unlike the default, it uses both instances when idle.
        shedding = servers.start_instance("p0", "prefill", router=router, **servers.audit_options)
        prefill = servers.start_instance("p1", "prefill", router=router)
        decode = servers.start_instance("d", "decode", router=router)
        router.wait()
        wait_until(lambda: sum(router.get("/ready").json()["prefill"].values()) == 2, "both prefill instances are ready", 600)
        with servers.planting(when="overloaded"):
            for path, stream in product(("/v1/responses", "/v1/messages"), (False, True)):
                serve_until_retried(router, path, build_body("shed", path) | {"stream": stream})
        shedding.kill()
        wait_until(lambda: sum(router.get("/ready").json()["prefill"].values()) == 1, "one prefill instance is left")
        assert router.get("/health_generate").status_code == 200

        kill_under_streams(router, prefill, decode)
        assert router.get("/health_generate").status_code == 503
        post_with_deadline(decode, "/update_weights_from_disk", model_path=str(model), weight_version="2")
        prefill.start().wait().post("/update_weight_version", new_version="2").raise_for_status()
        wait_until(lambda: router.generate(PROMPTS[4]).is_success, "the pair serves again")


def serve_until_retried(router, path, body):
    num_retries = router.sum_metric(RETRIES)

    def is_retried():
        response = router.post(path, **body)
        assert (response.status_code, "queue is full" in response.text) == (200, False), response.text
        return router.sum_metric(RETRIES) > num_retries

    wait_until(is_retried, "a request has met the instance that sheds load")


def kill_under_streams(router, prefill, decode):
    with ThreadPoolExecutor(4) as pool, contextlib.suppress(httpx.TransportError), slowed(prefill, 30):
        for path in PATHS[1:]:
            num_held = count_held(decode)
            pool.submit(router.post, path, **build_long_body(path, stream=True))
            wait_until(lambda num_held=num_held: count_held(decode) > num_held, "the stream waits for its KV")
        prefill.kill()
