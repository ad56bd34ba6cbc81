"""``kvferry router --prefill … --decode …`` over real HTTP, between a client and servers that act as vLLMs."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import httpx
import pytest

from kvferry.config import RouterConfig, SharePrompts
from kvferry.control import Empty
from kvferry.proto.codec import api, rpc
from kvferry.router.fronting import ahead
from kvferry.router.fronting.app import serving
from kvferry.types import RequestId
from tests.fakes.cluster import eventually, stream_events
from tests.fakes.vllm import FakeVllm, listening, router_process

REQUEST: dict[str, Any] = {"model": "m", "prompt": "the fox", "max_tokens": 9, "min_tokens": 2}
ANSWER = 'answer to "the fox"'


@dataclass
class Fronted:
    """A router over two prefill and two decode servers."""

    http: httpx.AsyncClient
    prefill: list[FakeVllm]
    decode: list[FakeVllm]

    async def ask(self, path: str = "completions", **body: Any) -> httpx.Response:
        return await self.http.post(f"/v1/{path}", json=REQUEST | body)

    async def counted(self, line: str) -> float:
        found = [row for row in (await self.http.get("/metrics")).text.splitlines() if row.startswith(f"kvferry_{line} ")]
        return float(found[0].rpartition(" ")[2]) if found else 0.0


@contextlib.asynccontextmanager
async def fronted(**options: Any) -> AsyncIterator[Fronted]:
    kept: dict[str, Any] = {}
    servers = [FakeVllm(kept) for _ in range(4)]
    async with contextlib.AsyncExitStack() as stack:
        for server in servers:
            server.url = await stack.enter_async_context(listening(server))
        urls = tuple(server.url for server in servers)
        application = await stack.enter_async_context(serving(RouterConfig(prefill=urls[:2], decode=urls[2:], **options)))
        url = await stack.enter_async_context(listening(application))
        http = await stack.enter_async_context(httpx.AsyncClient(base_url=url, timeout=20, trust_env=False))
        yield Fronted(http, servers[:2], servers[2:])


def error_of(response: httpx.Response, status: int, code: str) -> str:
    assert response.status_code == status, response.text
    error = response.json()["error"]
    assert set(error) == {"message", "type", "param", "code"}
    assert error["code"] == code
    message: str = error["message"]
    return message


async def test_a_prompt_is_computed_by_one_and_answered_by_the_other() -> None:
    async with fronted() as router:
        headers = {"authorization": "Bearer x", "x-request-id": "mine"}
        response = await router.http.post("/v1/completions", json=REQUEST, headers=headers)
        assert response.json()["text"] == ANSWER
        assert (response.headers["x-request-id"], response.headers["x-engine"]) == ("mine", "fake")
        [first], [second] = router.prefill[0].asked, router.decode[0].asked
        assert {name: first.headers[name] for name in headers} == {name: second.headers[name] for name in headers} == headers
        nothing = dict.fromkeys(("remote_engine_id", "remote_block_ids", "remote_host", "remote_port"))
        asked_for = {"do_remote_decode": True, "do_remote_prefill": False, **nothing}
        alone = {"model": "m", "prompt": "the fox", "max_tokens": 1, "stream": False, "kv_transfer_params": asked_for}
        assert first.body == alone
        told = {"do_remote_prefill": True, "do_remote_decode": False, "remote_request_id": f"{router.prefill[0].url}#0"}
        assert second.body == {**REQUEST, "kv_transfer_params": told}


async def test_large_requests_and_repeated_headers_are_passed_on_whole() -> None:
    async with fronted() as router:
        prompt = "x" * (2 << 20)
        repeated = [("baggage", "a=1"), ("baggage", "b=2"), ("content-type", "application/json")]
        body = json.dumps(REQUEST | {"prompt": prompt}).encode()
        response = await router.http.post("/v1/completions", content=body, headers=repeated)
        assert response.json()["text"] == f'answer to "{prompt}"'
        assert router.decode[0].asked[0].headers["baggage"] == "a=1, b=2"


async def test_both_servers_trace_one_request() -> None:
    """As the client names its trace, or as the router does."""
    async with fronted() as router:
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


async def test_chats_are_limited_by_both_names() -> None:
    async with fronted() as router:
        chat = {"model": "m", "messages": [{"role": "user", "content": "hi"}], "max_completion_tokens": 7}
        answer = await router.http.post("/v1/chat/completions", json=chat)
        assert answer.json()["text"] == f"answer to {json.dumps(chat['messages'])}"
        [asked] = router.prefill[0].asked
        assert (asked.path, asked.body["max_tokens"], asked.body["max_completion_tokens"]) == ("/v1/chat/completions", 1, 1)


async def test_streams_pass_byte_for_byte() -> None:
    async with fronted() as router:
        through = await router.ask(stream=True, stream_options={"include_usage": True})
        own = await router.http.post(f"{router.decode[1].url}/v1/completions", json={**REQUEST, "stream": True})
        assert through.content == own.content
        assert through.headers["content-type"] == own.headers["content-type"]
        assert [event["text"] for event in stream_events(through)] == ANSWER.split(" ")
        assert "stream_options" not in router.prefill[0].asked[0].body


async def test_requests_take_turns_and_all_prompts_are_fetched() -> None:
    async with fronted() as router:
        answers = await asyncio.gather(*(router.ask(prompt=f"p{number}", stream=number % 2 == 0) for number in range(40)))
        assert [f"p{number}" in answer.text for number, answer in enumerate(answers)] == [True] * 40
        assert [server.computed for server in router.prefill] == [20, 20]
        assert [server.fetched for server in router.decode] == [20, 20]


@pytest.mark.parametrize("several", [{"n": 2}, {"prompt": ["a", "b"]}, {"prompt": [[1], [2]]}, {"use_beam_search": True}])
async def test_what_has_several_prompts_is_not_divided(several: dict[str, Any]) -> None:
    async with fronted() as router:
        assert (await router.ask(**several)).status_code == 200
        assert [server.computed for server in router.prefill + router.decode] == [0, 0, 1, 0]
        assert await router.counted('undivided_requests_total{why="several_prompts"}') == 1


async def test_a_client_cannot_name_the_prompt_of_another() -> None:
    async with fronted() as router:
        router.decode[0].kept["other"] = "theirs"
        stolen = {"do_remote_prefill": True, "remote_request_id": "other"}
        assert (await router.ask(kv_transfer_params=stolen)).json()["text"] == ANSWER
        assert (await router.ask(n=2, kv_transfer_params=stolen)).json()["text"] == ANSWER
        assert router.decode[0].kept == {"other": "theirs"}


async def test_a_failing_prefill_server_is_replaced_then_done_without(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("_FIRST_REST_SECONDS", "_LONGEST_REST_SECONDS"):
        monkeypatch.setattr(f"kvferry.router.fronting.servers.{name}", 60.0)
    async with fronted() as router:
        router.prefill[0].status = 500
        assert (await router.ask()).json()["text"] == ANSWER
        assert (len(router.prefill[0].asked), router.decode[0].fetched) == (1, 1)
        assert (await router.ask()).json()["text"] == ANSWER
        assert len(router.prefill[0].asked) == 1, "left alone for a while"
        router.prefill[1].breaks = True
        assert (await router.ask()).json()["text"] == ANSWER
        assert sum(server.computed for server in router.decode) == 1
        assert await router.counted('undivided_requests_total{why="no_prefill_server"}') == 1
        assert await router.counted('request_retries_total{reason="peer_unavailable",stage="prefill"}') == 2


@pytest.mark.parametrize(("failure", "stream"), [({"status": 503}, False), ({"status": 503}, True), ({"breaks": True}, False)])
async def test_another_decode_server_has_the_prompt_computed_again(failure: dict[str, Any], stream: bool) -> None:
    """What the first one was told may have been fetched, and its blocks may hold something else by now."""
    async with fronted() as router:
        vars(router.decode[0]).update(failure)
        assert "fox" in (await router.ask(stream=stream)).text
        assert (sum(server.computed for server in router.prefill), router.decode[1].fetched) == (2, 1)


async def test_a_stream_that_breaks_off_ends_with_an_error() -> None:
    async with fronted() as router:
        router.decode[0].breaks = True
        *events, last = stream_events(await router.ask(stream=True))
        assert events == [{"text": "answer"}]
        assert last["error"]["code"] == "peer_unavailable"
        assert f"stage=decode peer={router.decode[0].url}" in last["error"]["message"]
        assert last["error"]["message"].endswith(". Retry the request.")


async def test_without_decode_servers_there_is_no_answer() -> None:
    async with fronted() as router:
        for server in router.decode:
            server.status = 500
        response = await router.ask()
        message = error_of(response, 503, "no_workers")
        assert response.headers["retry-after"] == "5"
        assert f"stage=decode peer={router.decode[1].url}" in message
        assert f"says {router.decode[1].url}" in message
        assert (await router.http.get("/ready")).status_code == 503
        assert (await router.http.get("/v1/models")).status_code == 503
        router.decode[1].status = 200
        assert (await router.ask()).status_code == 200, "one that failed is better than none"


@pytest.mark.parametrize("kind", ["prefill", "decode"])
async def test_what_servers_refuse_is_passed_on(kind: str) -> None:
    async with fronted() as router:
        refusing = getattr(router, kind)[0]
        refusing.status = 404
        response = await router.ask(stream=True)
        assert (response.status_code, response.json()["error"]["message"]) == (404, f"says {refusing.url}")
        assert await router.counted('requests_total{endpoint="completions",outcome="refused"}') == 1
        assert await router.counted('request_seconds_count{endpoint="completions",outcome="refused"}') == 1


@pytest.mark.parametrize("kind", ["prefill", "decode"])
async def test_a_client_that_leaves_ends_its_request_at_the_server(kind: str) -> None:
    async with fronted() as router:
        server = getattr(router, kind)[0]
        server.hold = asyncio.Event()
        asked = asyncio.create_task(router.ask(stream=True))
        await eventually(lambda: server.asked, "it is there")
        asked.cancel()
        await eventually(lambda: server.aborted == 1, "it is ended")
        assert await router.counted("requests_running") == 0
        assert await router.counted('requests_total{endpoint="completions",outcome="cancelled"}') == 1


@pytest.mark.parametrize("end", ["answered", "refused", "no server", "client leaves"])
async def test_a_prompt_that_nobody_fetches_is_not_kept(end: str) -> None:
    declined: list[str] = []

    async def decline(name: RequestId, _: rpc.Call) -> Empty:
        declined.append(name)
        return Empty()

    connector = await rpc.new_server([[(api.DECLINE, decline)]])
    address = rpc.bind(connector, "127.0.0.1:0", "")
    await connector.start()
    async with fronted() as router:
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
    await connector.stop(0)


@contextlib.asynccontextmanager
async def known(**options: Any) -> AsyncIterator[Fronted]:
    """Its prefill servers have kvferry's connector, and the router has heard so: it asks the next decode server at once."""
    async with fronted(**options) as router:
        for server in router.prefill:
            server.connector = "127.0.0.1:9"
        for _ in range(6):
            assert (await router.ask()).json()["text"] == ANSWER
        yield router
        assert router.prefill[0].kept == {}


async def test_a_decode_server_is_asked_while_the_prompt_is_computed() -> None:
    async with known() as router:
        router.prefill[0].hold = asyncio.Event()
        asked = asyncio.create_task(router.ask(stream=True))
        await eventually(lambda: len(router.decode[0].asked) == 4, "both are asked")
        assert router.prefill[0].computed == 3
        router.prefill[0].hold.set()
        assert [event["text"] for event in stream_events(await asked)] == ANSWER.split(" ")
        assert (router.prefill[0].computed, router.decode[0].fetched) == (4, 4)


async def shared(router: Fronted) -> list[bool]:
    """Whether each server that is asked for the next prompt may leave a part to the other."""
    before = {server.url: len(server.asked) for server in (*router.prefill, *router.decode)}
    for server in router.prefill:
        server.hold = asyncio.Event()
    asked = asyncio.create_task(router.ask())

    def servers() -> list[FakeVllm]:
        return [server for server in (*router.prefill, *router.decode) if len(server.asked) > before[server.url]]

    await eventually(lambda: len(servers()) == 2, "both are asked")
    told = [server.asked[-1].body["kv_transfer_params"] for server in servers()]
    for server in router.prefill:
        assert server.hold is not None
        server.hold.set()
    assert (await asked).json()["text"] == ANSWER
    assert told[0]["transfer_id"] == told[1]["transfer_id"]
    return [params.get("may_share", False) for params in told]


async def test_long_prompts_are_shared_with_an_idle_decode_server(monkeypatch: pytest.MonkeyPatch) -> None:
    async with known() as router:
        assert await shared(router) == [False, False], "they take no time"
        monkeypatch.setattr(ahead, "_LONG_SECONDS", 0.0)
        assert await shared(router) == [True, True]
        for server in router.decode:
            server.hold = asyncio.Event()
        busy = [asyncio.create_task(router.ask()) for _ in router.decode]
        await eventually(lambda: all(len(server.asked) > 4 for server in router.decode), "both are busy")
        waiting = asyncio.create_task(shared(router))
        await eventually(lambda: waiting.done() or sum(len(server.asked) for server in router.decode) == 11, "asked")
        for server in router.decode:
            assert server.hold is not None
            server.hold.set()
        assert await waiting == [False, False], "they have answers to give"
        await asyncio.gather(*busy)
    async with known(share_prompts=SharePrompts.NEVER) as router:
        assert await shared(router) == [False, False]


@pytest.mark.parametrize("end", ["refused", "fails", "breaks", "moved", "not kept"])
async def test_a_prompt_that_is_not_where_it_was_to_be(end: str) -> None:
    """The decode server that waits for it is asked anew, if anything can come of that."""
    async with known() as router:
        first, second = router.prefill
        first.hold, router.decode[0].hold = asyncio.Event(), asyncio.Event()
        asked = asyncio.create_task(router.ask())
        await eventually(lambda: len(router.decode[0].asked) == 4, "both are asked")
        first.status = {"refused": 400, "fails": 500}.get(end, 200)
        first.breaks = end == "breaks"
        first.connector = {"moved": "127.0.0.1:10", "not kept": ""}.get(end, first.connector)
        first.hold.set()
        response = await asked
        await eventually(lambda: router.decode[0].aborted == 1, "it waits no more")
        if end == "refused":
            assert (response.status_code, response.json()["error"]["message"]) == (400, f"says {first.url}")
            return
        assert response.json()["text"] == ANSWER
        assert second.computed == (4 if end in ("fails", "breaks") else 3)
        first.kept.clear()  # where the connection broke, its prompt waits for its time to end


async def test_nobody_waits_at_a_decode_server_for_a_prompt_that_waits_itself() -> None:
    """It would hold blocks there that others need."""
    async with known() as router:
        for server in router.prefill:
            server.hold = asyncio.Event()
        asked = [asyncio.create_task(router.ask()) for _ in range(8)]
        await eventually(lambda: sum(len(server.asked) for server in router.prefill) == 6 + 8, "all prompts are asked for")
        await eventually(lambda: sum(len(server.asked) for server in router.decode) == 6 + 2, "the first of each waits")
        await asyncio.sleep(0.2)  # for what should not happen
        assert sum(len(server.asked) for server in router.decode) == 6 + 2
        for server in router.prefill:
            assert server.hold is not None
            server.hold.set()
        assert {answer.json()["text"] for answer in await asyncio.gather(*asked)} == {ANSWER}
        assert sum(server.fetched for server in router.decode) == 6 + 8


@pytest.mark.parametrize("end", ["client leaves", "deadline"])
async def test_both_servers_hear_that_nobody_waits(end: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvferry.router.exchange._GRACE_SECONDS", 60.0)
    async with known(request_timeout=20.0 if end == "client leaves" else 8.0) as router:
        router.prefill[0].hold = asyncio.Event()
        asked = asyncio.create_task(router.ask())
        await eventually(lambda: len(router.decode[0].asked) == 4, "both are asked")
        if end == "client leaves":
            asked.cancel()
        else:
            assert f"stage=prefill peer={router.prefill[0].url}" in error_of(await asked, 504, "deadline_exceeded")
        await eventually(lambda: router.prefill[0].aborted == router.decode[0].aborted == 1, "they are ended")


@pytest.mark.parametrize("kind", ["prefill", "decode"])
async def test_the_deadline_names_who_was_late(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvferry.router.exchange._GRACE_SECONDS", 60.0)
    async with fronted(request_timeout=3.0) as router:
        server = getattr(router, kind)[0]
        server.hold = asyncio.Event()
        assert f"stage={kind} peer={server.url} elapsed=" in error_of(await router.ask(), 504, "deadline_exceeded")
        await eventually(lambda: server.aborted == 1, "it is ended")


async def test_bounds_and_bad_bodies() -> None:
    async with fronted(max_requests=1, max_body_bytes=1000) as router:
        error_of(await router.ask(prompt="x" * 1000), 413, "request_too_large")
        for raw in (b"", b"[]", b"{", b"[" * 900, b'{"prompt": NaN}', b'{"prompt": "\\ud800"}', b"\xff"):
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


async def test_what_is_asked_besides() -> None:
    async with fronted() as router:
        router.prefill[0].status = 500
        assert (await router.http.get("/health")).json() == {"status": "ok"}
        assert (await router.http.get("/v1/models")).json()["data"] == [{"id": "m"}]
        ready = (await router.http.get("/ready")).json()
        assert ready["prefill"] == {router.prefill[0].url: False, router.prefill[1].url: True}
        assert (ready["ready"], set(ready["decode"].values())) == (True, {True})


async def test_the_command_serves_and_ends() -> None:
    kept: dict[str, Any] = {}
    async with (
        listening(FakeVllm(kept)) as prefill,
        listening(FakeVllm(kept)) as decode,
        router_process([f"{prefill}/v1"], [decode]) as http,
    ):
        assert (await http.post("/v1/completions", json=REQUEST)).json()["text"] == ANSWER


async def test_running_answers_end_before_the_router_does() -> None:
    kept: dict[str, Any] = {}
    server, stop = FakeVllm(kept, hold=asyncio.Event()), asyncio.Event()
    assert server.hold is not None
    async with (
        listening(FakeVllm(kept)) as prefill,
        listening(server) as decode,
        router_process([prefill], [decode], stop) as http,
    ):
        running = asyncio.create_task(http.post("/v1/completions", json=REQUEST))
        await eventually(lambda: bool(server.asked), "it is being answered")
        stop.set()

        async with httpx.AsyncClient(base_url=http.base_url, trust_env=False) as other, asyncio.timeout(30):
            while await _takes_connections(other):  # noqa: ASYNC110 - another process ends
                await asyncio.sleep(0.02)
        await asyncio.sleep(2)  # longer than it gave them once
        server.hold.set()
        assert (await running).json()["text"] == ANSWER


async def _takes_connections(http: httpx.AsyncClient) -> bool:
    try:
        await http.get("/health", headers={"connection": "close"})
    except httpx.ConnectError:
        return False
    except httpx.TransportError:  # it ends while this one waits to be taken
        return True
    return True


async def test_a_silent_server_does_not_make_who_asks_for_readiness_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvferry.router.fronting.app._READY_SECONDS", 0.5)
    async with fronted() as router, asyncio.timeout(20):
        with socket.create_server(("127.0.0.1", 0)) as silent:  # the kernel accepts, and nobody answers
            urls = (router.decode[0].url, f"http://127.0.0.1:{silent.getsockname()[1]}")
            async with serving(RouterConfig(prefill=(router.prefill[0].url,), decode=urls)) as app, listening(app) as url:
                ready: dict[str, Any] = {}
                while not ready.get("ready"):  # the first answers may come before those of the servers
                    ready = (await router.http.get(f"{url}/ready")).json()
    assert ready["decode"] == dict(zip(urls, (True, False), strict=True))


async def test_url_passwords_are_never_shown(caplog):
    caplog.set_level("INFO", "kvferry")
    async with fronted() as router:
        router.decode[0].status = 500
        prefill, decode = (servers[0].url.replace("//", "//:hunter2@") for servers in (router.prefill, router.decode))
        async with serving(RouterConfig(prefill=(prefill,), decode=(decode,))) as app, listening(app) as url:
            failed, ready = await router.http.post(f"{url}/v1/completions", json=REQUEST), await router.http.get(f"{url}/ready")
    for text in (failed.text, ready.text, caplog.text):
        assert "***@127.0.0.1" in text
        assert "hunter2" not in text
