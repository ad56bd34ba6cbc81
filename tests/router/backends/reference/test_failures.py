"""What clients get, and what is left on the nodes, when something goes wrong on the way."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import json
import logging
import re
import socket
from dataclasses import replace
from pathlib import Path

import httpx
import pytest

from kvferry.errors import (
    ChecksumMismatchError,
    InternalError,
    KvferryError,
    LayoutMismatchError,
    OutOfBlocksError,
    PeerUnavailableError,
    Stage,
    StaleGrantError,
    Where,
)
from kvferry.types import Path as DataPath
from kvferry.types import Role
from tests.fakes import https
from tests.fakes.cluster import eventually, serving, stream_events
from tests.fakes.node import FakeNode, Hub
from tests.router.conftest import TEXT

GONE = PeerUnavailableError("the engine is gone", where=Where(Stage.PREFILL))
HANDOFF = PeerUnavailableError("the peer closed its connection", where=Where(Stage.HANDOFF, "somebody"))


def text_of(events: list[dict[str, object]]) -> str:
    return "".join(event["choices"][0]["text"] for event in events if "choices" in event)  # type: ignore[index]


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    "error",
    [GONE, HANDOFF, StaleGrantError("revoked"), OutOfBlocksError("full"), LayoutMismatchError("no"), InternalError("a defect")],
    ids=lambda error: error.reason.value if isinstance(error, KvferryError) else None,
)
async def test_prefill_fails_before_a_token_and_is_tried_again(nodes: list[FakeNode], error: KvferryError, stream: bool) -> None:
    nodes[0].script.prefill_errors.append(error)
    async with serving(nodes) as cluster:
        response = (await cluster.complete(max_tokens=100, stream=stream)).raise_for_status()
        events = stream_events(response) if stream else [response.json()]
        assert text_of(events) == TEXT
        assert events[-1]["kvferry"]["attempts"] == 2
        assert f'reason="{error.reason.value}"' in await cluster.metrics()
        await cluster.idle(nodes)
    assert len(nodes[1].revoked) == 1  # the first attempt's grant
    ids = [work.request for work in nodes[0].prefills]
    assert len(set(ids)) == 2


async def test_internal_error_is_retried_only_once(nodes: list[FakeNode]) -> None:
    nodes[0].script.prefill_errors.extend([InternalError("a defect"), InternalError("a defect")])
    async with serving(nodes) as cluster:
        response = await cluster.complete()
        assert response.status_code == 500
        assert response.json()["error"]["code"] == "internal"
        await cluster.idle(nodes)


async def test_another_node_is_tried_when_one_is_dead(model_dir: Path, hub: Hub) -> None:
    roles = {"p0": Role.PREFILL, "p1": Role.PREFILL, "d0": Role.DECODE, "d1": Role.DECODE}
    nodes = [FakeNode(name, role, model_dir, hub) for name, role in roles.items()]
    async with serving(nodes) as cluster:
        await nodes[0].die()
        await nodes[2].die()

        async def both_are_known_to_be_dead() -> bool:
            body = (await cluster.complete(max_tokens=100)).raise_for_status().json()
            assert body["choices"][0]["text"] == TEXT
            assert (body["kvferry"]["prefill"], body["kvferry"]["decode"]) == ("p1", "d1")
            pairs = (await cluster.http.get("/ready")).json()["pairs"]
            return [pair["decode"] for pair in pairs if pair["state"] == "ready"] == [str(nodes[3].address)]

        await eventually(both_are_known_to_be_dead, "only the living pair is used")
        # The dead are not asked any more, and a router with a working pair stays in service.
        assert (await cluster.complete(max_tokens=100)).json()["kvferry"]["attempts"] == 1
        assert (await cluster.http.get("/ready")).status_code == 200


async def test_a_request_waits_for_its_worker_to_come_back(model_dir: Path, hub: Hub, nodes: list[FakeNode]) -> None:
    async with serving(nodes) as cluster:
        await nodes[0].die()
        asked = asyncio.create_task(cluster.complete(max_tokens=100))
        await asyncio.sleep(1.0)
        assert not asked.done()
        await cluster.directory.withdraw(nodes[0].address)
        reborn = FakeNode("p", Role.PREFILL, model_dir, hub)
        await reborn.start(cluster.directory)
        try:
            body = (await asked).raise_for_status().json()
        finally:
            await reborn.die()
        assert body["choices"][0]["text"] == TEXT


@pytest.mark.parametrize("fields", [{"max_tokens": 100}, {"max_tokens": 4}, {"max_tokens": 100, "stop": TEXT[2:-2]}])
async def test_a_stream_survives_two_decode_failures(nodes: list[FakeNode], fields: dict[str, object]) -> None:
    fields = {**fields, "stream": True, "logprobs": 1, "stream_options": {"include_usage": True}}
    async with serving(nodes) as cluster:
        expected = stream_events(await cluster.complete(**fields))
        nodes[1].script.decode_errors.extend([(1, PeerUnavailableError("gone")), (0, PeerUnavailableError("gone"))])
        events = stream_events(await cluster.complete(**fields))
        assert [(each["choices"], each["usage"]) for each in events] == [(each["choices"], each["usage"]) for each in expected]
        assert 'kvferry_stream_failovers_total{outcome="resumed"} 2.0' in await cluster.metrics()
        await cluster.idle(nodes)


@pytest.mark.parametrize("tokens", [0, 3])
async def test_decode_failure_without_failover_ends_the_stream_with_an_error(nodes: list[FakeNode], tokens: int) -> None:
    error = PeerUnavailableError("the engine is gone", where=Where(Stage.DECODE))
    async with serving(nodes, max_failovers=0) as cluster:
        nodes[1].script.decode_errors.append((tokens, error))
        events = stream_events(await cluster.complete(max_tokens=100, stream=True))
        assert events[-1]["error"]["code"] == "peer_unavailable"
        assert "the engine is gone" in events[-1]["error"]["message"]
        assert f"stage=decode peer={nodes[1].address}" in events[-1]["error"]["message"]
        assert events[-1]["error"]["message"].endswith(". Retry the request.")
        assert TEXT.startswith(text_of(events))
        await cluster.idle(nodes)
        # Somebody who has seen nothing is served by another attempt.
        nodes[1].script.decode_errors.append((tokens, error))
        body = (await cluster.complete(max_tokens=100)).raise_for_status().json()
        assert (body["choices"][0]["text"], body["kvferry"]["attempts"]) == (TEXT, 2)
        await cluster.idle(nodes)


@pytest.mark.parametrize("stream", [False, True])
async def test_handoff_that_fails_after_the_first_token_is_retried(nodes: list[FakeNode], stream: bool) -> None:
    async with serving(nodes) as cluster:
        nodes[0].script.handoff_errors.append(HANDOFF)
        response = (await cluster.complete(max_tokens=100, stream=stream)).raise_for_status()
        if stream:
            assert text_of(stream_events(response)) == TEXT
        else:
            assert response.json()["choices"][0]["text"] == TEXT
            assert response.json()["kvferry"]["attempts"] == 2
        await cluster.idle(nodes)
        assert 'kvferry_handoffs_total{outcome="failed",path="unknown"} 1.0' in await cluster.metrics()
    assert len(nodes[1].revoked) == 1


@pytest.mark.parametrize("stream", [False, True])
async def test_corrupted_pages_are_counted_and_the_prompt_is_recomputed(nodes: list[FakeNode], stream: bool) -> None:
    where = Where(Stage.HANDOFF, str(nodes[0].address), DataPath.TCP)
    async with serving(nodes) as cluster:
        nodes[1].script.decode_errors.append((0, ChecksumMismatchError("pages changed", where=where)))
        response = (await cluster.complete(max_tokens=100, stream=stream)).raise_for_status()
        events = stream_events(response) if stream else [response.json()]
        assert text_of(events) == TEXT  # also where the first token was with the client already
        assert events[-1]["kvferry"]["attempts"] == 2
        assert 'kvferry_checksum_mismatches_total{path="tcp"} 1.0' in await cluster.metrics()
        await cluster.idle(nodes)
    assert len(nodes[0].prefills) == 2


async def test_request_is_retried_until_the_full_decode_pool_has_room(
    nodes: list[FakeNode], caplog: pytest.LogCaptureFixture
) -> None:
    nodes[1].script.grant_errors.extend([OutOfBlocksError("full")] * 3)
    async with serving(nodes) as cluster:
        answer = (await cluster.complete()).raise_for_status().json()
        assert answer["kvferry"]["attempts"] == 4
    assert len(nodes[0].prefills) == 1  # nothing was computed that nobody could take
    told = [record.getMessage() for record in caplog.records if "attempt failed" in record.getMessage()]
    assert [f"request={answer['id']}-{number} " in line for number, line in enumerate(told, 1)] == [True] * 3


async def test_a_pool_that_stays_full_is_429(nodes: list[FakeNode], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvferry.router.request.lifecycle.FULL_SECONDS", 0.5)
    nodes[1].script.grant_errors.extend([OutOfBlocksError("full", hint="Wait.")] * 50)
    async with serving(nodes) as cluster:
        response = await cluster.complete()
        assert response.status_code == 429
        assert int(response.headers["retry-after"]) >= 1
        error = response.json()["error"]
        assert {**error, "message": re.sub(r" elapsed=[0-9.]+s", "", error["message"])} == {
            "message": f"full [stage=grant peer={nodes[1].address}]. Wait.",
            "type": "rate_limit_error",
            "param": None,
            "code": "out_of_blocks",
        }


async def test_requests_beyond_the_concurrency_limit_get_429(nodes: list[FakeNode]) -> None:
    nodes[0].script.prefill_seconds = 0.5
    async with serving(nodes, max_requests=2) as cluster:
        responses = await asyncio.gather(*(cluster.complete() for _ in range(5)))
        assert sorted(response.status_code for response in responses) == [200, 200, 429, 429, 429]
        refused = next(response for response in responses if response.status_code == 429)
        assert refused.json()["error"]["code"] == "overloaded"
        assert refused.headers["retry-after"] == "1"
        assert (await cluster.complete()).status_code == 200


@pytest.mark.parametrize("stage", ["grant", "prefill", "decode"])
@pytest.mark.parametrize("stream", [False, True])
async def test_deadline_cancels_both_instances(
    nodes: list[FakeNode], stage: str, stream: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvferry.router.api.exchange._GRACE_SECONDS", 60.0)
    async with serving(nodes, request_timeout=3.0) as cluster:
        slow = nodes[1 if stage != "prefill" else 0]
        setattr(slow.script, f"{stage}_seconds", 60.0)  # longer than the client waits
        loop = asyncio.get_running_loop()
        begun = loop.time()
        response = await cluster.complete(max_tokens=100, stream=stream)
        assert loop.time() - begun > 2.8
        broken_off = stream and stage == "decode"
        assert response.status_code == (200 if broken_off else 504)
        error = stream_events(response)[-1]["error"] if broken_off else response.json()["error"]
        assert error["code"] == "deadline_exceeded"
        # Decode says nothing before the prompt has come, so it may be the hand-off that hangs.
        where = f"handoff peer={nodes[0].address} → {nodes[1].address}" if stage == "decode" else f"{stage} peer={slow.address}"
        assert f"stage={where}" in error["message"]
        assert re.search(r"elapsed=\d+\.\d+s", error["message"])
        for node in nodes:
            node.script.grant_seconds = 0
        await cluster.idle(nodes)


@pytest.mark.parametrize("stage", ["grant", "prefill", "decode"])
@pytest.mark.parametrize("stream", [False, True])
async def test_a_client_that_leaves_frees_both_sides(nodes: list[FakeNode], stage: str, stream: bool) -> None:
    async with serving(nodes) as cluster:
        left = asyncio.Event()
        if stage == "grant":
            nodes[1].script.hold_grants = left
        else:
            setattr(nodes[1 if stage == "decode" else 0].script, f"{stage}_seconds", 20.0)
        body = {"model": "tiny", "prompt": "the fox", "max_tokens": 100, "stream": stream}
        async with httpx.AsyncClient(base_url=cluster.url, trust_env=False) as leaving:
            asked = asyncio.create_task(_read_all(leaving, body))
            busy = {
                "grant": lambda: nodes[1].opened,
                "prefill": lambda: nodes[0].prefilling,
                "decode": lambda: nodes[1].decoding and not nodes[0].prefilling,
            }
            await eventually(busy[stage], f"the request is in {stage}")
            asked.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await asked
        await eventually(lambda: _outcome_counted(cluster.metrics), "the outcome is counted")
        left.set()
        if stage == "grant":
            await eventually(lambda: nodes[1].revoked, "the grant that came too late is revoked")
            assert not nodes[0].prefills
        else:
            await cluster.idle(nodes)
            assert nodes[0].cancelled + nodes[1].cancelled == 1
            assert len(nodes[1].revoked) == (stage == "prefill")
        for node in nodes:
            node.script.prefill_seconds = node.script.decode_seconds = 0
        assert (await cluster.complete(max_tokens=100)).json()["choices"][0]["text"] == TEXT


async def _read_all(client: httpx.AsyncClient, body: dict[str, object]) -> None:
    async with client.stream("POST", "/v1/completions", json=body) as response:
        await response.aread()


async def _outcome_counted(metrics: object) -> bool:
    text = await metrics()  # type: ignore[operator]
    return 'outcome="cancelled"} 1.0' in text and "kvferry_requests_running 0.0" in text


async def test_failed_block_allocation_after_the_client_disconnects_logs_no_error(
    nodes: list[FakeNode], caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(nodes) as cluster:
        left = nodes[1].script.hold_grants = asyncio.Event()
        nodes[1].script.grant_errors.append(OutOfBlocksError("full"))
        asked = asyncio.create_task(cluster.complete())
        await eventually(lambda: nodes[1].opened, "a grant is wanted")
        asked.cancel()
        await eventually(lambda: _outcome_counted(cluster.metrics), "the client is known to have left")
        left.set()
        await eventually(lambda: not nodes[1].script.grant_errors, "the grant is refused")
        await asyncio.sleep(0.1)
    gc.collect()
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []


async def test_client_that_leaves_during_the_response_cancels_decode(nodes: list[FakeNode]) -> None:
    async with serving(nodes) as cluster:
        nodes[1].script.decode_seconds = 0.1
        body = {"model": "tiny", "prompt": "the fox", "max_tokens": 100, "stream": True}
        async with (
            httpx.AsyncClient(base_url=cluster.url, trust_env=False) as leaving,
            leaving.stream("POST", "/v1/completions", json=body) as response,
        ):
            seen = 0
            async for line in response.aiter_lines():
                seen += line.startswith("data: ")
                if seen == 3:
                    break
        await cluster.idle(nodes)
        assert nodes[1].cancelled == 1


async def test_a_stop_string_cancels_decode(nodes: list[FakeNode]) -> None:
    async with serving(nodes) as cluster:
        nodes[1].script.decode_seconds = 0.05
        await cluster.complete(max_tokens=100, stop="quick")
        await cluster.idle(nodes)
        assert nodes[1].cancelled == 1


@pytest.mark.slow
async def test_a_slow_reader_does_not_fill_the_routers_memory(nodes: list[FakeNode], hub: Hub) -> None:
    hub.answer = [65] * 100_000
    for node in nodes:
        node._context = 1_000_000
        node.layout = replace(node.layout, blocks=1_000_000)
    async with serving(nodes) as cluster:
        body = {"model": "tiny", "prompt": "the fox", "max_tokens": 100_000, "stream": True, "logprobs": 20}
        client = socket.socket()
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.connect(("127.0.0.1", int(cluster.url.rpartition(":")[2])))
        tls = https.create_client_context()
        reader, writer = await asyncio.open_connection(sock=client, limit=1024, ssl=tls, server_hostname=tls and "127.0.0.1")
        payload = json.dumps(body).encode()
        writer.write(
            b"POST /v1/completions HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
            + f"Content-Length: {len(payload)}\r\n\r\n".encode()
            + payload
        )
        decode = nodes[1]

        async def held_up() -> bool:
            before = decode.given_out
            await asyncio.sleep(0.3)
            return 0 < before == decode.given_out

        await eventually(held_up, "decode is held up by the client who does not read", seconds=100)
        assert decode.decoding == 1
        assert decode.given_out < 50_000
        assert not reader.at_eof()
        writer.transport.abort()
        with contextlib.suppress(ConnectionError):
            await writer.wait_closed()
        await cluster.idle(nodes)
        assert decode.cancelled == 1


async def test_stopping_router_sends_its_clients_an_error(nodes: list[FakeNode]) -> None:
    nodes[1].script.decode_seconds = 0.2
    async with serving(nodes) as cluster:
        asked = asyncio.create_task(cluster.complete(max_tokens=100, stream=True))
        await eventually(lambda: nodes[1].given_out > 1, "decode runs")
        await cluster.stop()
        events = stream_events(await asked)
        assert "stopping" in events[-1]["error"]["message"]
        await cluster.idle(nodes)


async def test_each_request_logs_one_access_line(nodes: list[FakeNode], caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "kvferry.router.access")
    async with serving(nodes) as cluster:
        await cluster.complete(max_tokens=4)
        await cluster.complete(max_tokens=0)
    lines = [record.getMessage() for record in caplog.records if record.name == "kvferry.router.access"]
    assert len(lines) == 2
    assert all(part in lines[0] for part in ("request=cmpl-", "model=tiny", "prompt_tokens=", "completion_tokens=4", "path=shm"))
    assert "outcome=ok" in lines[0]
    assert "ttft=" in lines[0]
    assert "outcome=invalid_request" in lines[1]
