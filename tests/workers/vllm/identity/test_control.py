"""The plug-in's route for a router's update, over engines whose ranks can fail."""

from unittest import mock

import httpx
import msgspec
import pytest

from kvferry.common.protocol.wanted_weights import CONTROL_PATH, Action, Control
from kvferry.common.protocol.weight_status import WeightStatus
from kvferry.common.protocol.withdrawals import SIGNATURE_HEADER, sign_order
from kvferry.workers.vllm.startup.weight_status import add_weight_status

LOAD = Control(Action.LOAD, version="v2", handle="published")


class Client:
    """An ``AsyncLLM`` with two data-parallel engines of one rank each."""

    def __init__(self):
        self.engine_core = self
        self.core_engines = [b"0", b"1"]
        self.fetched = {b"0": {"handle": "h"}, b"1": {"handle": "h"}}
        self.calls = []
        self.paused = False
        self.failure = ""
        self.pauses = []

    async def _call_utility_async(self, method, *args, engine):
        if method == "kvferry_get_weight_status":
            return WeightStatus(failure=self.failure).encode()
        if method != "collective_rpc":
            return False
        self.calls.append((args[0], engine, self.paused))
        return [self.fetched[engine] if args[0] == "kvferry_fetch_weights" else None]

    async def is_paused(self):
        return self.paused

    async def pause_generation(self, mode, clear_cache):
        self.paused = clear_cache
        self.pauses.append(mode)

    async def resume_generation(self):
        self.paused = False


async def send(client, call, key):
    with mock.patch("kvferry.workers.vllm.startup.weight_status.has_development_routes", return_value=False):
        app = add_weight_status(None, client)
    body = msgspec.json.encode(call)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://engine") as http:
        return await http.post(CONTROL_PATH, content=body, headers={SIGNATURE_HEADER: sign_order(body, key)})


@pytest.fixture(autouse=True)
def _set_key(monkeypatch):
    monkeypatch.delenv("KVFERRY_TOKEN", raising=False)
    monkeypatch.delenv("KVFERRY_ADMIN_KEY", raising=False)
    monkeypatch.setenv("KVFERRY_AUDIT_KEY", "key")


async def test_running_engines_load_during_a_pause_that_clears_their_cache():
    client = Client()
    assert (await send(client, LOAD, "key")).status_code == 200
    methods = "kvferry_fetch_weights", "kvferry_set_weight_version"
    assert client.calls == [(method, engine, True) for method in methods for engine in client.core_engines]
    assert not client.paused


async def test_no_engine_is_named_if_the_second_cannot_fetch():
    client = Client()
    client.fetched[b"1"] = {"error": "the trainer has left"}
    response = await send(client, LOAD, "key")
    assert (response.status_code, response.json()) == (409, {"error": "the trainer has left"})
    assert {method for method, *_ in client.calls} == {"kvferry_fetch_weights"}


async def test_engine_with_an_incomplete_model_runs_no_request():
    client = Client()
    client.fetched[b"0"] = {"error": "out of memory"}
    client.failure = "reload_weights has left the model incomplete"
    await send(client, LOAD, "key")
    assert client.pauses == ["keep", "abort"]
    client.paused = True
    assert (await send(client, Control(Action.RESUME), "key")).status_code == 409
    assert client.paused


@pytest.mark.parametrize(("engine_key", "key"), [("key", "other"), ("key", ""), ("", "")])
async def test_call_needs_the_engines_key_even_if_it_has_none(monkeypatch, engine_key, key):
    monkeypatch.setenv("KVFERRY_AUDIT_KEY", engine_key)
    client = Client()
    assert (await send(client, LOAD, key)).status_code == 403
    assert not client.calls
