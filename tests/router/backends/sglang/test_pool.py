"""Fake SGLang servers without ``--disaggregation-mode`` serve as a pool, alone and beside fixed roles."""

import asyncio
import contextlib

import pytest
from aiohttp.test_utils import RawTestServer

from kvferry.config import Engine
from tests.fakes.cluster import eventually, serving
from tests.fakes.sglang import FakeSglang

PLAIN = "null"
ALL_STATES = {"text": "a", "return_hidden_states": True}


@contextlib.asynccontextmanager
async def serve_fleet(*modes):
    fakes = [FakeSglang(mode) for mode in modes]
    urls = {"prefill": (), "decode": ()}
    async with contextlib.AsyncExitStack() as stack:
        for fake in fakes:
            server = await stack.enter_async_context(RawTestServer(fake.handle))
            for role in urls if fake.mode == PLAIN else [fake.mode]:
                urls[role] += (f"http://127.0.0.1:{server.port}",)
        cluster = await stack.enter_async_context(serving([], wait_ready=False, engine=Engine.SGLANG, **urls))
        records = cluster.router.cluster.registry.records
        await eventually(lambda: sum(each.is_ready for each in records.values()) == len(modes), "all are ready", 60)
        yield cluster, fakes


async def send_burst(cluster, fakes):
    for fake in fakes:
        fake.seconds = 0.2
    responses = await asyncio.gather(*(cluster.http.post("/generate", json={"text": f"{n} " * 50}) for n in range(12)))
    assert [each.status_code for each in responses] == [200] * 12


async def test_each_request_goes_whole_to_one_server():
    async with serve_fleet(PLAIN, PLAIN) as (cluster, fakes):
        assert (await cluster.http.get("/ready")).json()["whole"]
        await send_burst(cluster, fakes)
        assert all(fake.bodies for fake in fakes)
        assert [list(body) for fake in fakes for body in fake.bodies] == [["text"]] * 12


async def test_plain_server_shares_the_load_with_a_pair_and_never_joins_one():
    async with serve_fleet(PLAIN, "prefill", "decode") as (cluster, fakes):
        plain, prefill, decode = fakes
        await send_burst(cluster, fakes)
        assert 0 < len(plain.bodies) < 12
        assert not any("bootstrap_room" in body for body in plain.bodies)
        assert {body["bootstrap_room"] for body in prefill.bodies} == {body["bootstrap_room"] for body in decode.bodies}
        assert len(plain.bodies) + len(decode.bodies) == 12


@pytest.mark.parametrize("mode", ["prefill", "decode"])
async def test_half_of_a_pair_gets_no_request_beside_a_plain_server(mode):
    async with serve_fleet(PLAIN, mode) as (cluster, fakes):
        assert (await cluster.http.get("/ready")).status_code == 200
        await send_burst(cluster, fakes)
        assert [len(fake.bodies) for fake in fakes] == [12, 0]


async def test_output_that_no_pair_can_produce_comes_from_a_plain_server():
    async with serve_fleet(PLAIN, "prefill", "decode") as (cluster, fakes):
        responses = await asyncio.gather(*(cluster.http.post("/generate", json=ALL_STATES) for _ in range(4)))
        assert [each.json() for each in responses] == [{"text": PLAIN}] * 4
        assert [fake.bodies for fake in fakes] == [[ALL_STATES] * 4, [], []]
    async with serve_fleet("prefill", "decode") as (cluster, _):
        refusal = await cluster.http.post("/generate", json=ALL_STATES)
        assert (refusal.status_code, refusal.json()["error"]["param"]) == (400, "return_hidden_states")


async def test_failed_request_is_retried_on_another_server():
    async with serve_fleet(PLAIN, PLAIN) as (cluster, (failing, working)):
        failing.num_failures = 100
        await send_burst(cluster, (failing, working))
        assert failing.bodies
        assert len(working.bodies) == 12
