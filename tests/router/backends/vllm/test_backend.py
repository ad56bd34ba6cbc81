"""``kvferry router --prefill … --decode …`` over real HTTP, between a client and servers that act as vLLMs."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import re
import socket
import time
from typing import Any

import httpx
import pytest

from kvferry.config import Placement
from kvferry.errors import ChecksumMismatchError, ProtocolError, Stage, StaleGrantError, Where
from kvferry.handoff import HandoffReport
from kvferry.proto.codec import api
from kvferry.types import NodeAddress, Path
from tests.fakes.cluster import eventually, serving, stream_events
from tests.fakes.vllm import (
    ANSWER,
    REQUEST,
    FakeVllm,
    VllmCluster,
    concurrent_cluster,
    fake_connector,
    listening,
    router_process,
    vllm_cluster,
)


def error_of(response: httpx.Response, status: int, code: str) -> str:
    assert response.status_code == status, response.text
    error = response.json()["error"]
    assert set(error) == {"message", "type", "param", "code"}
    assert error["code"] == code
    message: str = error["message"]
    return message


async def test_a_request_is_split_between_prefill_and_decode() -> None:
    async with vllm_cluster() as router:
        headers = {"authorization": "Bearer x", "x-request-id": "mine"}
        response = await router.http.post("/v1/completions", json=REQUEST, headers=headers)
        assert response.json()["text"] == ANSWER
        assert (response.headers["x-request-id"], response.headers["x-engine"]) == ("mine", "fake")
        [first] = router.prefill[0].asked
        [second] = router.decode[0].asked
        assert {name: first.headers[name] for name in headers} == {name: second.headers[name] for name in headers} == headers
        nothing = dict.fromkeys(("remote_engine_id", "remote_block_ids", "remote_host", "remote_port"))
        asked_for = {"do_remote_decode": True, "do_remote_prefill": False, **nothing}
        alone = {"model": "m", "prompt": "the fox", "max_tokens": 1, "stream": False, "kv_transfer_params": asked_for}
        assert first.body == alone
        told = {"do_remote_prefill": True, "do_remote_decode": False, "remote_request_id": f"{router.prefill[0].url}#0"}
        assert second.body == {**REQUEST, "kv_transfer_params": told | {"remote_prefill_cached_tokens": 0}}


async def test_large_requests_and_repeated_headers_are_passed_on_whole() -> None:
    async with vllm_cluster() as router:
        prompt = "x" * (2 << 20)
        repeated = [("baggage", "a=1"), ("baggage", "b=2"), ("content-type", "application/json")]
        body = json.dumps(REQUEST | {"prompt": prompt}).encode()
        response = await router.http.post("/v1/completions", content=body, headers=repeated)
        assert response.json()["text"] == f'answer to "{prompt}"'
        assert router.decode[0].asked[0].headers["baggage"] == "a=1, b=2"


async def test_prefill_and_decode_instances_get_the_same_traceparent_for_a_request() -> None:
    """As the client names its trace, or as the router does."""
    async with vllm_cluster() as router:
        given = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
        for headers in ({}, {}, {"traceparent": given}):
            await router.http.post("/v1/completions", json=REQUEST, headers=headers)
        traces = [
            {asked.headers["traceparent"] for server in servers for asked in server.asked}
            for servers in (router.prefill, router.decode)
        ]
        assert traces[0] == traces[1]
        assert len(traces[0]) == 3
        assert given in traces[0]
        assert all(re.fullmatch("00-[0-9a-f]{32}-[0-9a-f]{16}-01", trace) for trace in traces[0])


async def test_chat_prefill_is_limited_by_both_max_tokens_fields() -> None:
    async with vllm_cluster() as router:
        chat = {"model": "m", "messages": [{"role": "user", "content": "hi"}], "max_completion_tokens": 7}
        answer = await router.http.post("/v1/chat/completions", json=chat)
        assert answer.json()["text"] == f"answer to {json.dumps(chat['messages'])}"
        [asked] = router.prefill[0].asked
        assert (asked.path, asked.body["max_tokens"], asked.body["max_completion_tokens"]) == ("/v1/chat/completions", 1, 1)


async def test_streams_pass_byte_for_byte() -> None:
    async with vllm_cluster() as router:
        through = await router.ask(stream=True, stream_options={})
        own = await router.http.post(f"{router.decode[1].url}/v1/completions", json={**REQUEST, "stream": True})
        assert through.content == own.content
        assert through.headers["content-type"] == own.headers["content-type"]
        assert [event["text"] for event in stream_events(through)] == ANSWER.split(" ")
        assert "stream_options" not in router.prefill[0].asked[0].body


async def test_requests_spread_over_instances_and_decode_fetches_the_kv_of_every_prompt() -> None:
    async with vllm_cluster() as router:
        answers = await asyncio.gather(*(router.ask(prompt=f"p{number}", stream=number % 2 == 0) for number in range(40)))
        assert [f"p{number}" in answer.text for number, answer in enumerate(answers)] == [True] * 40
        assert sum(server.computed for server in router.prefill) == sum(server.fetched for server in router.decode) == 40
        assert all(len(server.asked) >= 10 for server in router.prefill + router.decode)


@pytest.mark.parametrize("several", [{"n": 2}, {"prompt": ["a", "b"]}, {"prompt": [[1], [2]]}, {"use_beam_search": True}])
async def test_request_with_several_sequences_runs_entirely_on_a_decode_instance(several: dict[str, Any]) -> None:
    async with vllm_cluster() as router:
        assert (await router.ask(**several)).status_code == 200
        assert [server.computed for server in router.prefill + router.decode] == [0, 0, 1, 0]
        assert await router.counted('undivided_requests_total{why="several_prompts"}') == 1


async def test_client_transfer_params_are_dropped() -> None:
    async with vllm_cluster(ignore_reserved_fields=True) as router:
        router.decode[0].kept["other"] = "theirs"
        stolen = {"do_remote_prefill": True, "remote_request_id": "other"}
        assert (await router.ask(kv_transfer_params=stolen)).json()["text"] == ANSWER
        assert (await router.ask(n=2, kv_transfer_params=stolen)).json()["text"] == ANSWER
        assert router.decode[0].kept == {"other": "theirs"}


async def test_prefill_fails_over_and_then_falls_back_to_decode(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("_MIN_COOLDOWN_SECONDS", "_MAX_COOLDOWN_SECONDS"):
        monkeypatch.setattr(f"kvferry.router.fleet.registry.{name}", 60.0)
    async with vllm_cluster() as router:
        router.prefill[0].status = 500
        assert (await router.ask()).json()["text"] == ANSWER
        assert (len(router.prefill[0].asked), sum(server.fetched for server in router.decode)) == (1, 1)
        assert (await router.ask()).json()["text"] == ANSWER
        assert len(router.prefill[0].asked) == 1, "left alone for a while"
        router.prefill[1].breaks = True
        assert (await router.ask()).json()["text"] == ANSWER
        assert sum(server.computed for server in router.decode) == 1
        assert await router.counted('undivided_requests_total{why="no_prefill_server"}') == 1
        assert await router.counted('request_retries_total{reason="peer_unavailable",stage="prefill"}') == 2


@pytest.mark.parametrize(("failure", "stream"), [({"status": 503}, False), ({"status": 503}, True), ({"breaks": True}, False)])
async def test_decode_failover_repeats_prefill(failure: dict[str, Any], stream: bool) -> None:
    """What the first one was told may have been fetched, and its blocks may hold something else by now."""
    async with vllm_cluster() as router:
        vars(router.decode[0]).update(failure)
        assert "fox" in (await router.ask(stream=stream)).text
        assert (sum(server.computed for server in router.prefill), router.decode[1].fetched) == (2, 1)


async def test_a_stream_that_breaks_off_ends_with_an_error() -> None:
    async with vllm_cluster() as router:
        router.decode[0].breaks = True
        *events, last = stream_events(await router.ask(stream=True))
        assert events == [{"text": "answer"}]
        assert last["error"]["code"] == "peer_unavailable"
        assert f"stage=decode peer={router.decode[0].url}" in last["error"]["message"]
        assert last["error"]["message"].endswith(". Retry the request.")


async def test_no_working_decode_instance_is_503() -> None:
    async with vllm_cluster() as router:
        for server in router.decode:
            server.status = 500
        response = await router.ask()
        message = error_of(response, 503, "no_workers")
        assert response.headers["retry-after"] == "5"
        assert f"stage=decode peer={router.decode[1].url}" in message
        assert f"says {router.decode[1].url}" in message
        await router.until(lambda body: not body["ready"])
        assert (await router.http.get("/ready")).status_code == 503
        assert (await router.http.get("/v1/models")).status_code == 503
        router.decode[1].status = 200
        assert (await router.ask()).status_code == 200, "one that failed is better than none"


@pytest.mark.parametrize("kind", ["prefill", "decode"])
async def test_engine_refusals_are_passed_on(kind: str) -> None:
    async with vllm_cluster() as router:
        refusing = getattr(router, kind)[0]
        refusing.status = 404
        response = await router.ask(stream=True)
        assert (response.status_code, response.json()["error"]["message"]) == (404, f"says {refusing.url}")
        assert await router.counted('requests_total{endpoint="completions",outcome="refused"}') == 1
        assert await router.counted('request_seconds_count{endpoint="completions",outcome="refused"}') == 1


@pytest.mark.parametrize("kind", ["prefill", "decode"])
async def test_a_client_that_leaves_ends_its_request_at_the_server(kind: str) -> None:
    async with vllm_cluster() as router:
        server = getattr(router, kind)[0]
        server.hold = asyncio.Event()
        asked = asyncio.create_task(router.ask(stream=True))
        await eventually(lambda: server.asked, "it is there")
        asked.cancel()
        await eventually(lambda: server.aborted == 1, "it is ended")
        assert await router.counted("requests_running") == 0
        assert await router.counted('requests_total{endpoint="completions",outcome="cancelled"}') == 1


@pytest.mark.parametrize("end", ["answered", "refused", "no server", "client leaves"])
async def test_unfetched_kv_is_released(end: str) -> None:
    declined: list[str] = []

    async with fake_connector(declined) as address, vllm_cluster() as router:
        for server in router.prefill:
            server.connector = address
        for server in router.decode:
            server.status = {"refused": 400, "no server": 503}.get(end, 200)
            server.hold = asyncio.Event() if end == "client leaves" else None
        asked = asyncio.create_task(router.ask())
        if end == "client leaves":
            await eventually(lambda: router.decode[0].asked, "it is there")
            asked.cancel()
        await asyncio.wait({asked})
        kept = set(router.prefill[0].kept)
        await eventually(lambda: set(declined) == kept, "it is told")
        assert len(kept) == {"answered": 0, "no server": 2}.get(end, 1)
    assert set(declined) == kept, "when the router has ended, all is said"


async def test_decode_is_dispatched_during_prefill() -> None:
    async with concurrent_cluster() as router:
        router.prefill[0].hold = asyncio.Event()
        asked = asyncio.create_task(router.ask(stream=True))
        await eventually(lambda: len(router.decode[0].asked) == 4, "both are asked")
        assert router.prefill[0].computed == 3
        router.prefill[0].hold.set()
        assert [event["text"] for event in stream_events(await asked)] == ANSWER.split(" ")
        assert (router.prefill[0].computed, router.decode[0].fetched) == (4, 4)


@pytest.mark.parametrize("end", ["refused", "fails", "breaks", "moved", "not kept"])
async def test_failed_prefill_aborts_the_waiting_decode_and_is_retried_unless_its_status_is_400(end: str) -> None:
    """The waiting decode request is aborted, and the request is retried unless it was refused."""
    async with fake_connector([]) as moved, concurrent_cluster() as router:
        first, second = router.prefill
        first.hold = asyncio.Event()
        router.decode[0].hold = asyncio.Event()
        asked = asyncio.create_task(router.ask())
        await eventually(lambda: len(router.decode[0].asked) == 4, "both are asked")
        first.status = {"refused": 400, "fails": 500}.get(end, 200)
        first.breaks = end == "breaks"
        first.connector = {"moved": moved, "not kept": ""}.get(end, first.connector)
        first.hold.set()
        response = await asked
        await eventually(lambda: router.decode[0].aborted == 1, "it waits no more")
        if end == "refused":
            assert (response.status_code, response.json()["error"]["message"]) == (400, f"says {first.url}")
            return
        assert response.json()["text"] == ANSWER
        assert second.computed == 4
        first.kept.clear()  # where the connection broke, its prompt waits for its time to end


async def queue_prefills(router: VllmCluster, count: int) -> list[asyncio.Task[httpx.Response]]:
    """Send requests to a prefill instance that waits for its ``turns``. The first finds it idle, and is dispatched at once."""
    [prefill] = router.prefill
    [decode] = router.decode
    prefill.turns = asyncio.Semaphore(0)
    prefill.asked.clear()
    decode.asked.clear()
    requests = []
    for number in range(count):
        requests.append(asyncio.create_task(router.ask(prompt=f"prompt {number}")))
        await eventually(lambda: len(prefill.asked) == len(requests) and decode.asked, "it is queued")
    return requests


async def count_early(router: VllmCluster, requests: list[asyncio.Task[httpx.Response]], prefill_seconds: float = 0.5) -> int:
    """Run the queued prefills one by one, and return how many decode requests arrived before their prefill had ended."""
    [prefill] = router.prefill
    [decode] = router.decode
    num_early = 0
    for number, request in enumerate(requests):
        assert len(decode.asked) == max(1, number), "a queued prefill holds no decode blocks"
        prefill.turns.release()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(prefill_seconds):
                await eventually(lambda: len(decode.asked) > number, "decode has the request")  # noqa: B023
                num_early += 1
        prefill.turns.release()
        response = (await request).json()
        assert (response["text"], response["kvferry"]["attempts"]) == (f'answer to "prompt {number}"', 1)
    assert decode.computed == 0
    return num_early


async def test_queued_requests_reach_the_decode_instance_when_their_own_prefill_starts() -> None:
    async with concurrent_cluster(1) as router:
        assert await count_early(router, await queue_prefills(router, 8), prefill_seconds=30) == 8


async def test_decode_dispatch_waits_for_a_queued_prefill_if_the_sidecar_cannot_report_when_prefills_start() -> None:
    async with concurrent_cluster(1, await_start=False) as router:
        assert await count_early(router, await queue_prefills(router, 3)) == 1
        assert await router.counted('sequential_dispatches_total{why="no_start_report"}') == 2


@pytest.mark.parametrize(
    ("fields", "is_stateful"),
    [({}, True), ({"store": False}, False), ({"store": False, "tools": [{"type": "code_interpreter"}] * 1000}, True)],
    ids=["stored", "not stored", "server's tools"],
)
async def test_stateful_responses_api_request_is_sent_to_decode_only_after_prefill(
    fields: dict[str, Any], is_stateful: bool
) -> None:
    async with concurrent_cluster(1) as router:
        assert (await router.ask("responses", **fields)).json()["text"] == ANSWER
        assert ("transfer_id" in router.decode[0].asked[-1].body["kv_transfer_params"]) is not is_stateful
        assert ("is_sequential" in router.prefill[0].asked[-1].body["kv_transfer_params"]) is is_stateful
        assert await router.counted('sequential_dispatches_total{why="stateful"}') == is_stateful


@pytest.mark.parametrize("error", [ProtocolError("malformed"), StaleGrantError("declined")])
async def test_router_falls_back_to_sequential_dispatch_if_it_cannot_learn_when_prefill_starts(error: Exception) -> None:
    calls = []

    async def await_start(transfer_id: str, _: object) -> None:
        calls.append(transfer_id)
        raise error

    async with concurrent_cluster(1, await_start=await_start) as router:
        for _ in range(2):
            assert await count_early(router, await queue_prefills(router, 2)) == 1
        assert len(calls) == 2


async def test_client_disconnect_cancels_the_wait_for_its_prefill_to_start() -> None:
    waiting = set()

    async def await_start(transfer_id: str, _: object) -> None:
        waiting.add(transfer_id)
        try:
            await asyncio.Event().wait()
        finally:
            waiting.remove(transfer_id)

    async with concurrent_cluster(1, await_start=await_start) as router:
        first, second = await queue_prefills(router, 2)
        await eventually(lambda: waiting, "the router waits")
        second.cancel()
        await eventually(lambda: not waiting and router.prefill[0].aborted == 1, "both calls have ended")
        assert await count_early(router, [first]) == 1


@pytest.mark.parametrize("end", ["client leaves", "deadline"])
async def test_abort_reaches_both_instances(end: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvferry.router.api.exchange._GRACE_SECONDS", 60.0)
    async with concurrent_cluster(request_timeout=20.0 if end == "client leaves" else 8.0) as router:
        router.prefill[0].hold = asyncio.Event()
        asked = asyncio.create_task(router.ask())
        await eventually(lambda: len(router.decode[0].asked) == 4, "both are asked")
        if end == "client leaves":
            asked.cancel()
        else:
            assert f"stage=prefill peer={router.prefill[0].url}" in error_of(await asked, 504, "deadline_exceeded")
        await eventually(lambda: router.prefill[0].aborted == router.decode[0].aborted == 1, "they are ended")


@pytest.mark.parametrize("kind", ["prefill", "decode"])
async def test_a_timeout_names_the_slow_instance(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvferry.router.api.exchange._GRACE_SECONDS", 60.0)
    async with vllm_cluster(request_timeout=3.0) as router:
        server = getattr(router, kind)[0]
        server.hold = asyncio.Event()
        assert f"stage={kind} peer={server.url} elapsed=" in error_of(await router.ask(), 504, "deadline_exceeded")
        await eventually(lambda: server.aborted == 1, "it is ended")


async def test_overload_and_bad_bodies_are_refused() -> None:
    async with vllm_cluster(max_requests=1, max_body_bytes=1000) as router:
        error_of(await router.ask(prompt="x" * 1000), 413, "request_too_large")
        for raw in (b"", b"[]", b"{", b"[" * 900, b"\xff"):
            error_of(await router.http.post("/v1/completions", content=raw), 400, "invalid_request")
        error_of(await router.http.get("/v1/nothing"), 404, "not_found")
        router.prefill[0].hold = asyncio.Event()
        first = asyncio.create_task(router.ask())
        await eventually(lambda: router.prefill[0].asked, "one is served")
        refused = await router.ask()
        error_of(refused, 429, "overloaded")
        assert refused.headers["retry-after"] == "1"
        router.prefill[0].hold.set()
        assert (await first).json()["text"] == ANSWER


async def test_health_models_and_readiness_reflect_the_instances() -> None:
    async with vllm_cluster() as router:
        router.prefill[0].status = 500
        assert (await router.http.get("/health")).json() == {"status": "ok"}
        assert (await router.http.get("/v1/models")).json()["data"] == [{"id": "m"}]
        ready = await router.until(lambda body: not body["whole"])
        assert ready["prefill"] == {router.prefill[0].url: False, router.prefill[1].url: True}
        assert (ready["ready"], set(ready["decode"].values())) == (True, {True})


async def test_router_command_serves_requests_and_exits() -> None:
    kept: dict[str, Any] = {}
    async with (
        listening(FakeVllm(kept)) as prefill,
        listening(FakeVllm(kept)) as decode,
        router_process([f"{prefill}/v1"], [decode]) as http,
    ):
        assert (await http.post("/v1/completions", json=REQUEST)).json()["text"] == ANSWER


@pytest.mark.slow
async def test_sigterm_lets_requests_finish() -> None:
    kept: dict[str, Any] = {}
    server = FakeVllm(kept, hold=asyncio.Event())
    stop = asyncio.Event()
    assert server.hold is not None
    async with (
        listening(FakeVllm(kept)) as prefill,
        listening(server) as decode,
        router_process([prefill], [decode], stop) as http,
    ):
        running = asyncio.create_task(http.post("/v1/completions", json=REQUEST))
        await eventually(lambda: bool(server.asked), "it is being answered")
        stop.set()

        await eventually(lambda: _refuses_connections(http.base_url.port), "the listener is closed", 30)
        await asyncio.sleep(2)  # longer than it gave them once
        server.hold.set()
        assert (await running).json()["text"] == ANSWER


def _refuses_connections(port: int) -> bool:
    with socket.socket() as sock:
        return sock.connect_ex(("127.0.0.1", port)) == errno.ECONNREFUSED


async def test_router_becomes_ready_although_one_instance_never_responds(monkeypatch):
    async with vllm_cluster() as router:
        monkeypatch.setattr("kvferry.router.backends.vllm.monitor._CHECK_SECONDS", 1.0)
        with socket.create_server(("127.0.0.1", 0)) as silent:  # The kernel accepts connections, but nothing responds.
            urls = (router.decode[0].url, f"http://127.0.0.1:{silent.getsockname()[1]}")
            async with serving([], wait_ready=False, prefill=(router.prefill[0].url,), decode=urls) as other:
                ready = await VllmCluster(other.http, [], [], other).until(lambda body: body["ready"])
    assert ready["decode"] == dict(zip(urls, (True, False), strict=True))


async def test_url_passwords_are_never_shown(caplog):
    caplog.set_level("INFO", "kvferry")
    async with vllm_cluster() as router:
        prefill, decode = (servers[0].url.replace("//", "//:hunter2@") for servers in (router.prefill, router.decode))
        async with serving([], prefill=(prefill,), decode=(decode,)) as other:
            responses = [await other.complete(model="m")]
            router.decode[0].status = 500
            responses += [
                await other.complete(model="m"),
                await other.http.get("/ready"),
                await other.http.get("/admin/state.json"),
            ]
    for text in (*(response.text for response in responses), caplog.text):
        assert "***@127.0.0.1" in text
        assert "hunter2" not in text


@pytest.mark.parametrize("stream", [False, True])
async def test_usage_reports_prefix_cache_hits_when_prefill_and_decode_are_dispatched_concurrently(stream):
    options = {"stream": True, "stream_options": {"include_usage": True}} if stream else {}
    async with concurrent_cluster() as router:
        for server in router.prefill:
            server.token_seconds = 0.02
        cached = []
        for number in range(10):
            response = await router.ask(prompt=f"{'x' * 320}{number} and more", **options)
            body = stream_events(response)[-1] if stream else response.json()
            cached.append(body["usage"]["prompt_tokens_details"]["cached_tokens"])
        assert cached == [0] + [320] * 9
        assert any("transfer_id" in asked.body["kv_transfer_params"] for asked in router.decode[0].asked[-9:])


@pytest.mark.parametrize("num_system_bytes", [400, 20_000])
@pytest.mark.parametrize("path", ["messages", "chat/completions"])
async def test_conversation_stays_on_one_instance_although_claude_codes_billing_header_changes(path, num_system_bytes):
    async with vllm_cluster([{}] * 4, placement=Placement.PREFIX) as router:
        for turn in range(4):
            for name in "abcde":
                header = f"x-anthropic-billing-header: cc_version=2.1; cch={name}{turn};"
                body = {"model": "m", "max_tokens": 2, "user": name}
                body["messages"] = [{"role": "user", "content": f"{name}{each} " * 80} for each in range(turn + 1)]
                if path == "messages":
                    body["system"] = [{"type": "text", "text": text} for text in (header, name * num_system_bytes)]
                else:  # A gateway has joined the blocks.
                    body["messages"].insert(0, {"role": "system", "content": f"{header}\n{name * num_system_bytes}"})
                (await router.http.post(f"/v1/{path}", json=body)).raise_for_status()
        names = [{each.body["user"] for each in server.asked} for server in router.prefill]
        assert sorted(name for each in names for name in each) == [*"abcde"]
        assert all(names), "the rest of the system prompt still counts"
        assert all("cch=" in str(each.body) for server in router.prefill for each in server.asked)


@pytest.mark.parametrize(("placement", "num_instances"), [(Placement.PREFIX, 1), (Placement.LOAD, 4)])
async def test_chat_turns_return_to_their_prefill_instance(placement, num_instances):
    async with vllm_cluster([{}] * 4, placement=placement) as router:
        chats = {name: [] for name in "abcde"}
        used = {name: set() for name in "abcde"}
        for turn in range(4):
            for name, messages in chats.items():
                messages.append({"role": "user", "content": f"{name}{turn} " * 80})
                response = await router.http.post("/v1/chat/completions", json={"model": "m", "messages": messages})
                used[name].add(response.json()["kvferry"]["prefill"])
    assert {len(names) for names in used.values()} == {num_instances}
    assert len(set.union(*used.values())) == 4


async def test_inference_endpoints_are_proxied_and_admin_routes_are_not():
    async with vllm_cluster([{}], [{}]) as router:
        [prefill] = router.prefill
        [decode] = router.decode
        tenant = {"x-kvferry-namespace": "acme"}
        for path in ("/v1/responses", "/v1/messages", "/tokenize", "/v1/embeddings", "/score"):
            response = await router.http.post(path, json={"model": "m", "input": "the fox"}, headers=tenant)
            assert (response.json()["text"], decode.asked[-1].path) == (ANSWER, path)
            assert decode.asked[-1].body.get("cache_salt") == (None if path == "/tokenize" else "acme")
        assert [asked.path for asked in prefill.asked] == ["/v1/responses", "/v1/messages"]
        assert (prefill.asked[0].body["max_output_tokens"], decode.fetched) == (1, 2)
        error_of(await router.http.post("/cohere/v2/chat", json=REQUEST, headers=tenant), 400, "invalid_request")
        for path in ("/reset_prefix_cache", "/sleep", "/collective_rpc"):
            error_of(await router.http.post(path, json={}), 404, "not_found")


@pytest.mark.parametrize("api_key", ["", "secret"])
async def test_requests_are_routed_by_model_and_adapter(api_key):
    servers = [{"models": models, "api_key": api_key} for models in (("m",), ("other", "adapter"))]
    async with vllm_cluster(servers, servers[::-1]) as router:
        assert (await router.http.get("/v1/models")).status_code == (401 if api_key else 200)
        router.http.headers["authorization"] = "Bearer secret"
        for model in ("m", "m", "other", "other", "adapter", "adapter", None, None):
            assert (await router.ask(model=model)).json()["text"] == ANSWER
        assert [server.computed for server in router.prefill] == [server.fetched for server in router.decode[::-1]] == [2, 6]
        assert {card["id"] for card in (await router.http.get("/v1/models")).json()["data"]} == {"m", "other", "adapter"}
        for _ in range(2):
            assert (await router.http.post("/v1/audio/transcriptions", files={"model": (None, "other")})).status_code == 200


async def test_a_new_adapter_is_routed_at_once():
    async with vllm_cluster() as router:
        router.prefill[1].models = router.decode[1].models = ("m", "new")
        assert [(await router.ask(model="new")).status_code for _ in range(2)] == [200, 200]
        assert router.decode[1].fetched == 2


async def test_a_url_that_is_not_vllm_is_not_ready():
    async with vllm_cluster([{"status": 404}]) as router:
        assert "/health returned HTTP 404" in (await router.http.get("/ready")).json()["why"]


@pytest.mark.parametrize("stream", [False, True])
async def test_handoff_transport_and_size_appear_in_the_response_and_the_metrics(stream, monkeypatch):
    for name in ("attempt._REPORT_WAIT", "backend._REPORT_PAUSE"):
        monkeypatch.setattr(f"kvferry.router.backends.proxy.{name}_SECONDS", 30)
    corrupt = ChecksumMismatchError("corrupt", where=Where(Stage.HANDOFF, path=Path.TCP))
    node = NodeAddress("n", "1" * 16)
    errors = [None, StaleGrantError("declined"), corrupt, None, ProtocolError("unsupported")]
    names = []
    seen = []

    async def get_handoff(name, _):
        names.append(name)
        if error := errors.pop(0):
            raise error
        return HandoffReport(name, node, node, Path.TCP, 7, 4096, 2, 0.5, 0.1)

    async with (
        fake_connector([], (api.GET_HANDOFF, get_handoff)) as address,
        vllm_cluster([{"connector": address}], [{}]) as router,
    ):
        for _ in range(6):
            response = await router.ask(stream=stream, stream_options={"include_usage": True})
            summary = (stream_events(response)[-2] if stream else response.json())["kvferry"]
            seen.append((summary["path"], summary["kv_bytes"]))
        assert seen == [("tcp", 4096), (None, None), (None, None)] * 2
        assert names == [asked.body["kv_transfer_params"]["remote_request_id"] for asked in router.decode[0].asked[:5]]
        assert await router.counted('handoff_bytes_total{path="tcp"}') == 8192
        assert await router.counted('handoffs_total{outcome="failed",path="tcp"}') == 1


async def test_wait_for_the_link_is_reported_if_the_client_leaves_mid_stream(caplog):
    caplog.set_level("INFO")
    node = NodeAddress("n", "1" * 16)

    async def get_handoff(name, _):
        return HandoffReport(name, node, node, Path.TCP, 7, 4096, 2, 0.001, 0.001, queue_seconds=0.01)

    async with (
        fake_connector([], (api.GET_HANDOFF, get_handoff)) as address,
        vllm_cluster([{"connector": address}], [{"token_seconds": 0.02}]) as router,
    ):
        async with router.http.stream("POST", "/v1/completions", json=REQUEST | {"prompt": "a " * 2000, "stream": True}):
            await eventually(lambda: router.counted('handoff_bytes_total{path="tcp"}'), "the report has arrived")
        await eventually(lambda: router.counted('requests_total{endpoint="completions",outcome="cancelled"}'), "it has ended")
        assert await router.counted('ttft_stage_seconds_total{stage="link_queue"}') == pytest.approx(0.01)
        await eventually(lambda: "path=tcp" in caplog.text, "the path is logged")


async def test_differing_block_sizes_are_reported_and_waste_no_prefill():
    async with vllm_cluster([{"block_size": 32}], [{"block_size": 64}]) as router:
        ready = (await router.http.get("/ready")).json()
        assert (ready["ready"], ready["whole"]) == (True, False)
        assert re.search(r"degraded: .*block_size: 32 .* 64", ready["why"])
        assert (await router.ask()).json()["text"] == ANSWER
        assert not router.prefill[0].asked


async def test_a_pair_whose_handoffs_all_fail_is_degraded_until_it_is_retried(monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.vllm.backend._SUSPENSION_SECONDS", (30.0,))
    async with vllm_cluster([{}], [{"loses": True}]) as router:
        for _ in range(8):
            await router.ask()
        assert "all recent hand-offs failed" in (await router.until(lambda body: not body["whole"]))["why"]
        assert (await router.ask()).json()["text"] == ANSWER
        assert router.prefill[0].computed == 8
        router.decode[0].loses = False
        cluster = router.cluster.router.cluster
        cluster.clock.now = lambda: time.monotonic() + 31
        cluster.suspensions._topic._now = cluster.clock.now
        await router.until(lambda body: body["whole"])
        await router.ask()
        assert router.decode[0].fetched == 1


@pytest.mark.parametrize("kind", ["prefill", "decode"])
async def test_a_request_that_crashes_an_engine_is_not_replayed(kind):
    async with vllm_cluster() as router:
        victim, other = getattr(router, kind)
        victim.status = 500
        victim.message = "EngineCore encountered an issue. See stack trace (above) for the root cause."
        response = await router.ask(seed=5, temperature=1)
        assert f"stage={kind} peer={victim.url}" in error_of(response, 500, "internal")
        assert response.headers["x-should-retry"] == "false"
        assert not other.asked
        assert len(router.decode[0].asked) == (kind == "decode")
        assert "seed" not in router.prefill[0].asked[0].body


@pytest.mark.parametrize("fields", [{"prompt_logprobs": 0}, {"echo": True, "logprobs": 1}])
async def test_request_for_prompt_logprobs_is_not_disaggregated(fields):
    async with vllm_cluster() as router:
        await router.ask(**fields)
        assert [len(server.asked) for server in router.prefill + router.decode] == [0, 0, 1, 0]
        assert await router.counted('undivided_requests_total{why="prompt_logprobs"}') == 1


async def test_prefill_instance_whose_handoffs_fail_is_reported_and_avoided_while_another_works(monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.vllm.backend._SUSPENSION_SECONDS", (60.0,))
    node = NodeAddress("n", "1" * 16)

    async def get_handoff(name, _):
        return HandoffReport(name, node, node, Path.TCP, 7, 4096, 2, 0.5, 0.1)

    async with (
        fake_connector([], (api.GET_HANDOFF, get_handoff)) as address,
        vllm_cluster([{"connector": address}, {"unreachable": True}], [{}]) as router,
    ):
        for _ in range(20):
            await router.ask()
        [pair] = (await router.until(lambda body: not body["whole"]))["pairs"]
        assert pair["prefill"] == router.prefill[1].url
        assert {(await router.ask()).json()["kvferry"]["prefill"] for _ in range(4)} == {router.prefill[0].url}
