"""The API servers of one instance, connected by their real sockets, answer each other's queries and leave together."""

import asyncio
import contextlib
import os
import uuid
from types import SimpleNamespace

import httpx
import pytest
import uvloop

from kvferry.common.protocol.engine_report import REPORT_HEADER
from kvferry.common.protocol.trails import ACTION_HEADER, FEATURES_HEADER, Feature, Offer, Record
from kvferry.workers.resume import departure, servers
from kvferry.workers.resume.asgi import read_body, respond
from kvferry.workers.resume.middleware import CURRENT, ResumeMiddleware
from kvferry.workers.resume.server_sockets import SocketGroup, connect_servers
from kvferry.workers.vllm.server.relaying import Relay

TEXT = "/v1/completions"
PROMPT = list(range(100_000))


class Server:
    """An API server and its adapter. A completion runs until ``finish`` is set."""

    def __init__(self, addresses):
        self.started = asyncio.Event()
        self.finish = asyncio.Event()
        self.withdrawn = asyncio.Event()
        self.served = []
        self.responses = set()
        self.group = SocketGroup(addresses)
        self.middleware = ResumeMiddleware(self._serve, self, self.group)
        relay = Relay(self.middleware, SimpleNamespace(), self.group, self.responses)
        self.http = httpx.AsyncClient(transport=httpx.ASGITransport(relay), base_url="http://engine")

    def start(self, _):
        return {Feature.RESUME}

    def list_conditions(self):
        return []

    def can_record(self, _):
        return True

    def take_snapshot(self, _):
        return Record(0, 5, 2)

    async def make_offer(self, stream):
        stream.withdraw_offer = self.withdrawn.set
        return Offer("kv")

    async def query(self, action):
        return await self.http.post(TEXT, headers={ACTION_HEADER: action})

    async def is_leaving(self):
        return "leaving" in (await self.http.get("/health")).headers[FEATURES_HEADER]

    @contextlib.asynccontextmanager
    async def running(self, headers):
        request = asyncio.create_task(self.http.post(TEXT, headers=headers))
        await self.started.wait()
        yield
        self.finish.set()
        await request

    async def _serve(self, scope, receive, send):
        body, _ = await read_body(receive)
        if scope["path"] == TEXT:
            if stream := CURRENT.get():
                stream.prompt_tokens = PROMPT
            self.started.set()
            await self.finish.wait()
        elif scope["path"].endswith("/endless"):
            self.started.set()
            self.served.append((await receive())["type"])
            self.finish.set()
        elif scope["path"] != "/health":
            self.served.append(body)
        await respond(send, 200, body)


@pytest.fixture
async def instance(monkeypatch):
    """Three of four servers. The last has not started."""
    monkeypatch.setattr(departure, "_POLL_SECONDS", 0.01)
    addresses = [f"\0kvferry-test-{uuid.uuid4().hex}" for _ in range(4)]
    started = [Server(addresses) for _ in range(3)]
    for server in started:
        assert not await server.is_leaving()
    yield started
    for server in started:
        await server.group.close()


async def hang(*_):
    await asyncio.Event().wait()


async def is_pending(task):
    await asyncio.wait([task], timeout=0.2)
    return not task.done()


async def test_queries_about_a_running_request_are_forwarded_to_the_api_server_that_owns_it(instance):
    asked, _, owner = instance
    async with owner.running({ACTION_HEADER: "record 7"}):
        assert (await asked.query("snapshot 8")).status_code == 404
        asked.group.peers.insert(0, hang)
        async with asyncio.timeout(20):
            assert (await asked.query("snapshot 7")).json()[:3] == [0, 5, 2]
        assert (await asked.query("prompt 7")).json() == PROMPT
        assert (await asked.query("offer 7")).json()["name"] == "kv"
        await asked.query("withdraw 7")
        assert owner.withdrawn.is_set()


def test_api_servers_of_one_engine_can_call_each_other_under_uvloop():
    async def greet(name):
        return f"hello, {name}"

    async def call():
        groups = [connect_servers(2) for _ in range(2)]
        for group in groups:
            group.register("greet", greet)
            group.start()
        answers = [await group.call_others("greet", "peer") for group in groups]
        for group in groups:
            await group.close()
        return answers

    assert uvloop.run(call()) == [["hello, peer"]] * 2


@pytest.mark.parametrize("strict_end", [0, 1], ids=["one end", "the other"])
async def test_api_servers_refuse_connections_to_and_from_another_unix_user(instance, monkeypatch, strict_end):
    asked, _, owner = instance
    asked.group.peers = asked.group.peers[1:2]
    users = [os.geteuid()] * 2
    users[strict_end] += 1
    async with owner.running({ACTION_HEADER: "record 7"}):
        assert (await asked.query("prompt 7")).status_code == 200
        with monkeypatch.context() as patch:
            patch.setattr(os, "geteuid", users.pop)
            assert (await asked.query("prompt 7")).status_code == 404


@pytest.mark.parametrize("headers", [{ACTION_HEADER: "record 7"}, {"via": "1.1 gateway, 1.1 kvferry"}], ids=["trail", "no trail"])
async def test_shutdown_waits_for_requests_on_every_api_server_and_then_for_pending_handoffs(instance, headers):
    signalled, _, busy = instance
    fetched = asyncio.Event()

    async def has_handoffs():
        return not fetched.is_set()

    async with busy.running(headers):
        without_handoffs = asyncio.create_task(signalled.middleware.departure.wait())
        assert await is_pending(without_handoffs)
        leaving = asyncio.create_task(signalled.middleware.departure.wait(has_handoffs))
    await without_handoffs
    assert [await server.is_leaving() for server in instance] == [True] * 3
    assert await is_pending(leaving)
    fetched.set()
    await leaving


async def test_requests_that_bypass_the_router_do_not_delay_shutdown(instance):
    async with instance[1].running({}), asyncio.timeout(20):
        await instance[0].middleware.departure.wait()
        assert await instance[1].is_leaving()


async def test_idle_instance_stays_up_for_the_next_health_check_of_a_router(instance, monkeypatch):
    signalled, _, checked = instance
    monkeypatch.setattr(departure, "NOTICE_SECONDS", 3600)
    await checked.http.get("/health", headers={REPORT_HEADER: "1"})
    leaving = asyncio.create_task(signalled.middleware.departure.wait())
    assert await is_pending(leaving)
    monkeypatch.setattr(departure, "NOTICE_SECONDS", 0)
    await leaving


async def test_health_checks_during_shutdown_do_not_prolong_it(instance, monkeypatch):
    server = instance[0]
    monkeypatch.setattr(departure, "NOTICE_SECONDS", 3600)
    async with asyncio.timeout(20):
        await server.middleware.departure.wait()
        await server.http.get("/health", headers={REPORT_HEADER: "1"})
        await server.middleware.departure.wait()


async def test_shutdown_waits_for_an_api_server_that_does_not_respond(instance, monkeypatch):
    monkeypatch.setattr(servers, "_CALL_SECONDS", 0.01)
    instance[0].group.peers = [hang]
    leaving = asyncio.create_task(instance[0].middleware.departure.wait())
    assert await is_pending(leaving)
    instance[0].group.peers = []
    await leaving


async def test_abort_reaches_each_api_server_once(instance):
    await instance[1].http.post("/inference/v1/abort_requests", content=b"ids")
    assert [server.served for server in instance] == [[b"ids"]] * 3


@pytest.mark.parametrize(
    ("path", "body", "serving"),
    [
        ("/v1/responses/resp_1/cancel", b"", 2),
        ("/v1/responses", b'{"previous_response_id": "resp_1"}', 2),
        ("/v1/responses", b'{"previous_response_id": "resp_2"}', 0),
        ("/v1/responses", b'{"previous_response_id": 1}', 0),
        ("/v1/responses", b'{"previous_response_id": "\xff', 0),
    ],
)
async def test_request_for_a_stored_response_is_served_by_the_api_server_that_has_it(instance, path, body, serving):
    instance[2].responses.add("resp_1")
    assert (await instance[0].http.post(path, content=body)).content == body
    assert [number for number, server in enumerate(instance) if server.served] == [serving]


async def test_api_server_notices_a_client_disconnect_on_a_request_that_another_server_relayed(instance):
    asked, _, owner = instance
    owner.responses.add("endless")
    request = asyncio.create_task(asked.http.get("/v1/responses/endless"))
    await owner.started.wait()
    request.cancel()
    await owner.finish.wait()
    assert owner.served == ["http.disconnect"]
