"""Aborts and deaths in the middle of a transfer."""

import contextlib
import json
import socket
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import httpx
import pytest

from tests.sglang.support.checks import (
    PAGE_BYTES,
    PROMPTS,
    assert_idle,
    count_pages,
    count_running,
    count_sent_bytes,
    generate_all,
    open_room,
    rooms,
)
from tests.sglang.support.servers import wait_until
from tests.support.outcomes import count_failures


@contextlib.contextmanager
def mid_transfer(fleet, *starts):
    """Call each of ``starts`` with a long uncached prompt, and yield their futures once a part of its KV has arrived."""
    count_segments = partial(fleet.decode.sidecar.sum_metric, "kvferry_sidecar_receives_total")
    received = count_segments()
    sent = count_sent_bytes(fleet.prefill)
    salt = str(next(rooms))
    fleet.prefill.post("/slow_down", forward_sleep_time=1.5).raise_for_status()
    with ThreadPoolExecutor() as pool:
        try:
            futures = [pool.submit(start, PROMPTS[0], cache_salt=salt) for start in starts]
            wait_until(lambda: count_segments() > received, "KV moves")
            assert count_sent_bytes(fleet.prefill) - sent < count_pages(PROMPTS[:1]) * PAGE_BYTES
            yield futures
        finally:
            with contextlib.suppress(httpx.TransportError):
                fleet.prefill.post("/slow_down", forward_sleep_time=None)


def assert_recovered(fleet):
    wait_until(lambda: fleet.router.generate(PROMPTS[1]).status_code == 200, "the pair serves again")
    assert generate_all(fleet.router, PROMPTS[:4]) == fleet.expected[:4]
    assert_idle(fleet.prefill, fleet.decode)


@pytest.mark.parametrize("side", ["prefill", "decode"])
def test_abort_on_one_side_ends_the_request_on_the_other(fleet, side):
    room = open_room(fleet.prefill)
    other = fleet.decode if side == "prefill" else fleet.prefill
    starts = [partial(each.generate, **room) for each in (getattr(fleet, side), other)]
    with mid_transfer(fleet, *starts) as (_, response):
        getattr(fleet, side).post("/abort_request", abort_all=True).raise_for_status()
    assert response.result().status_code == 500
    assert "KVTransferError" in response.result().text
    assert_recovered(fleet)


def list_failures(fleet):
    return [count_failures(each.get("/metrics").text) for each in (fleet.router, fleet.prefill.sidecar, fleet.decode.sidecar)]


def connect(server):
    return socket.create_connection(("127.0.0.1", httpx.URL(server.url).port))


def send(client, path, **fields):
    body = json.dumps(fields)
    client.sendall(f"POST {path} HTTP/1.1\r\nhost: test\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode())


@pytest.mark.parametrize("point", ["first chunk", "last chunk", "decoding"])
@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("path", ["/generate", "/v1/completions"])
def test_kv_is_free_two_seconds_after_the_client_leaves(fleet, path, stream, point):
    prompt = PROMPTS[0][: 20 if point == "decoding" else 700]
    sampling = {"ignore_eos": True}
    sent = count_sent_bytes(fleet.prefill)
    body = {
        "/generate": {"input_ids": prompt, "sampling_params": sampling | {"max_new_tokens": 300}},
        "/v1/completions": {"model": "tiny", "prompt": prompt, "max_tokens": 300} | sampling,
    }[path]
    has_reached = {
        "first chunk": lambda: fleet.decode.get("/v1/loads").json()["loads"][0]["num_used_tokens"],
        "last chunk": lambda: count_sent_bytes(fleet.prefill) - sent >= 32 * PAGE_BYTES,
        "decoding": lambda: count_running(fleet.decode),
    }[point]
    assert_idle(fleet.prefill, fleet.decode)
    failures = list_failures(fleet)
    try:
        for instance, seconds in (fleet.prefill, 0.1), (fleet.decode, 0.03):
            instance.post("/slow_down", forward_sleep_time=seconds).raise_for_status()
        with connect(fleet.router) as client:
            send(client, path, **body, stream=stream, cache_salt=str(next(rooms)))
            wait_until(has_reached, f"the request reaches its {point}")
        assert_idle(fleet.prefill, fleet.decode, seconds=2)
        assert list_failures(fleet) == failures
    finally:
        for instance in fleet.prefill, fleet.decode:
            instance.post("/slow_down", forward_sleep_time=None)


def test_client_disconnect_aborts_a_request_that_waits_for_kv(fleet):
    with (
        connect(fleet.router) as client,
        mid_transfer(fleet, lambda tokens, **fields: send(client, "/generate", input_ids=tokens, stream=True, **fields)),
    ):
        fleet.prefill.post("/pause_generation", mode="in_place").raise_for_status()
    try:
        assert_idle(fleet.decode)
    finally:
        fleet.prefill.post("/continue_generation")
    assert_recovered(fleet)


@pytest.mark.parametrize("process", ["sidecar", "engine"])
@pytest.mark.parametrize("side", ["prefill", "decode"])
def test_engine_or_sidecar_death_during_a_transfer_gives_a_clean_error_and_returns_all_blocks(fleet, side, process):
    instance, survivor = (fleet.prefill, fleet.decode)[:: 1 if side == "prefill" else -1]
    victim = instance.sidecar if process == "sidecar" else instance
    version = instance.get("/model_info").json()["weight_version"]
    with mid_transfer(fleet, fleet.router.generate) as [future]:
        victim.kill()
    try:
        assert future.result().status_code in (502, 503)
        assert future.result().json()["error"]["message"]
        assert_idle(survivor)
    finally:
        victim.start().wait()
        instance.post("/update_weight_version", new_version=version)
    assert_recovered(fleet)


def test_unreachable_bootstrap_server_gives_a_500_that_names_the_failed_call(fleet):
    response = fleet.decode.generate(PROMPTS[2], **open_room(fleet.decode))  # A decode instance does not listen on its port.
    assert response.status_code == 500
    assert "GET /route failed" in response.text
    assert_idle(fleet.decode)
