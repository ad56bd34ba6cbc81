"""Conversations with screenshots keep their instances. tests/vllm/router/test_computed_once.py repeats this with real engines."""

import contextlib
from random import Random

import pytest
from aiohttp.test_utils import RawTestServer

from kvferry.config import Engine
from kvferry.router.backends.proxy.prefixes.media import cut_opening, extend_hits
from kvferry.router.backends.proxy.prefixes.routing_keys import derive_keys
from kvferry.router.payloads.bodies import encode_messages, parse, read, splice, write
from kvferry.router.scheduling.history import RoutingHistory
from kvferry.router.scheduling.policy import Demand
from tests.fakes.cluster import eventually, serving
from tests.fakes.conversations import PATHS
from tests.fakes.screenshots import Turn, draw_screenshot, write_words
from tests.fakes.sglang import FakeSglang
from tests.fakes.vllm import vllm_cluster


@contextlib.asynccontextmanager
async def serve_vllm():
    """Yield a router's client, and a function that returns the bodies that each of three prefill instances has received."""
    async with vllm_cluster([{}] * 3, [{}]) as router:
        yield router.http, lambda: [[each.body for each in server.asked] for server in router.prefill]


@contextlib.asynccontextmanager
async def serve_sglang():
    engines = [FakeSglang(mode, 1) for mode in ("decode", "prefill", "prefill", "prefill")]
    for engine in engines:
        engine.kv_tokens = 1_000_000
    async with contextlib.AsyncExitStack() as stack:
        servers = [await stack.enter_async_context(RawTestServer(each.handle)) for each in engines]
        urls = tuple(f"http://127.0.0.1:{each.port}" for each in servers)
        async with serving([], wait_ready=False, engine=Engine.SGLANG, decode=urls[:1], prefill=urls[1:]) as cluster:
            records = cluster.router.cluster.registry.records
            await eventually(lambda: sum(each.is_ready for each in records.values()) == 4, "all are ready", 60)
            yield cluster.http, lambda: [each.bodies for each in engines[1:]]


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize(("serve", "model"), [(serve_vllm, "m"), (serve_sglang, "tiny")])
async def test_each_conversation_reaches_only_one_instance(serve, model, path):
    rng = Random(0)
    turns = {name: Turn(path, "Help.", write_words(rng, 8192)) for name in "abcde"}
    async with serve() as (http, list_bodies):
        for _ in range(2):
            for name, turn in turns.items():
                (await http.post(path, json={"model": model, "user": name, **turn.build(4)})).raise_for_status()
                turns[name] = turn.add("Done.", draw_screenshot(rng))
        names = [{body["user"] for body in bodies if "user" in body} for bodies in list_bodies()]
    assert sum(map(len, names)) == len(turns)
    assert sum(map(bool, names)) > 1


def describe(body):
    body = read(write(body))
    return derive_keys("m", body, encode_messages(body), drops_billing=False)


@pytest.mark.parametrize("path", PATHS)
def test_history_credits_each_instance_with_the_tokens_of_its_own_turn(path):
    """The last turns exceed the 4 MiB that the history compares in bytes."""
    rng = Random(0)
    history = RoutingHistory()
    turn = Turn(path, "Help.", write_words(rng, 30_000))
    lengths = {}
    for number in range(1, 12):
        turn = turn.add(write_words(rng, 500), draw_screenshot(rng))
        num_tokens = 30_000 + number * (500 + 1024)
        prefixes = describe(turn.build(1)).prefixes
        hits = {name: ratio * num_tokens for name, ratio in history.match(prefixes).items()}
        assert hits == pytest.approx(lengths, rel=0.02)
        history.record(prefixes, (str(number),))
        lengths[str(number)] = num_tokens


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("num_tokens", [10, 10_000])
def test_opening_is_the_request_before_the_first_screenshot(path, num_tokens):
    earlier = Turn(path, "Help.", write_words(Random(0), num_tokens)).add('It says "type":"image".')
    opening = cut_opening(read(write(earlier.add("a", "AAAA").add("b").add("c", "BBBB").build(1))))
    expected = write(earlier.build(1)).replace(b',"cache_control":{"type":"ephemeral"}', b"")
    assert parse(bytes(splice(opening))) == parse(expected)


@pytest.mark.parametrize(
    "messages",
    [
        None,
        "text",
        {"role": "assistant", "type": "image"},
        [{"role": "user", "content": [{"type": "image"}]}, {"role": "assistant"}],
        [{"role": "assistant"}, {"type": "image"}],
        [[{"role": "assistant"}, {"type": "image"}], 3],
    ],
)
def test_prompt_without_an_earlier_text_turn_has_no_opening(messages):
    body = {"messages": messages, "image_data": "a.png"}
    assert cut_opening(body) is None
    assert all(0 <= ratio <= 1 for _, ratio in describe(body).prefixes)


def test_hits_on_the_opening_count_as_its_part_of_the_prompt():
    demand = Demand("m", hit_ratios={"latest": 0.9, "evicting": 0.8}, prompt_bytes=80_000)
    ratios = {"latest": 1.0, "unknown": 1.0, "evicting": 0.5}
    found = Demand("m", hit_ratios=ratios, stored_ratios=ratios, prompt_tokens=10_000)
    extended = extend_hits(demand, {"input": "x" * 40_000}, found)
    assert extended.prompt_tokens == pytest.approx(20_000, rel=0.01)
    assert extended.hit_ratios == pytest.approx({"latest": 0.9, "unknown": 0.5, "evicting": 0.8}, rel=0.01)
    assert extended.stored_ratios == pytest.approx({"latest": 0.9, "unknown": 0.5, "evicting": 0.25}, rel=0.01)
