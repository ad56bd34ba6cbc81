"""What clients get, and what is left on the instances, when something goes wrong on the way."""

import asyncio
import contextlib

import pytest

from kvferry.types import Role
from kvferry.workers.reference import server
from tests.fakes.cluster import stream_events
from tests.router.backends.reference.rig import TEXT, create_pair, join_text, routing, tokenize, wait_for_states, wait_until_idle
from tests.workers.reference.rig import Node, ScriptedModel, wait_for

STREAM = {"stream": True, "max_tokens": 40, "stream_options": {"include_usage": True}}


def list_content(events):
    """Return the events without the fields that differ between requests."""
    assert len({(each["id"], each["created"]) for each in events}) == 1
    for each in events:
        if each["usage"]:
            each["usage"].pop("prompt_tokens_details")
    return [(each["choices"], each["usage"], each.get("prompt_token_ids")) for each in events]


async def wait_for_pause(*nodes):
    """Return the node whose model has paused, once the router has had time to relay its tokens."""
    await wait_for(lambda: any(node.model.paused.is_set() for node in nodes), "a model pauses")
    await asyncio.sleep(0.1)
    return next(node for node in nodes if node.model.paused.is_set())


@pytest.mark.parametrize(
    "roles",
    [
        pytest.param((Role.PREFILL, Role.DECODE, Role.DECODE), id="pairs"),
        pytest.param((Role.BOTH, Role.BOTH), id="alone", marks=pytest.mark.extended),
    ],
)
async def test_every_kind_of_stream_continues_exactly_after_its_worker_has_stopped(roles, tmp_path, monkeypatch):
    monkeypatch.setattr(server, "_LEAVING_SECONDS", 0)
    nodes = [Node(f"n{index}", role) for index, role in enumerate(roles)]
    decodes = [node for node in nodes if node.role.decodes]
    async with routing(tmp_path, *nodes) as cluster:
        ids = await tokenize(cluster, TEXT)
        # The prompts have 7 and 22 tokens.
        for ask, fields, answer, length in [
            (cluster.complete, {"temperature": 1, "seed": 3, "logprobs": 2, "return_token_ids": True}, None, 27),
            (cluster.complete, {"stop": TEXT[4:-10], "logprobs": 0}, ids, 27),  # The stop string has begun.
            (cluster.chat, {"logprobs": True, "top_logprobs": 1}, ids, 22 + 9),  # So has a character.
            (cluster.chat, {"return_token_ids": True}, ids[8:], 22 + 1),  # The client has only the opening.
        ]:
            for node in decodes:
                node.model.answer = answer
            expected = stream_events(await ask(**STREAM, **fields))
            for node in decodes:
                node.model.pause_at = length
            asking = asyncio.create_task(ask(**STREAM, **fields))
            victim = await wait_for_pause(*decodes)
            for node in set(decodes) - {victim}:
                node.model.pause_at = None
            await victim.stop_worker()
            events = stream_events(await asking)
            assert list_content(events) == list_content(expected)
            assert events[-1]["kvferry"]["decode"] != victim.name
            victim.model.pause_at = None
            await victim.start_worker()
            await wait_for_states(cluster, {victim.name: "ready"})
        assert 'kvferry_stream_failovers_total{outcome="resumed"} 4.0' in await cluster.metrics()
        await wait_until_idle(*nodes)


async def test_request_is_not_blamed_for_two_workers_that_stop_in_a_rollout(tmp_path):
    nodes = [Node(name, Role.BOTH) for name in "abc"]
    async with routing(tmp_path, *nodes) as cluster:
        for node in nodes:
            node.model.pause_at = 20
        asking = asyncio.create_task(cluster.complete(max_tokens=40))
        for _ in range(2):
            victim = await wait_for_pause(*nodes)
            await victim.stop_worker()
            nodes.remove(victim)
        nodes[0].model.pause_at = None
        assert (await asking).raise_for_status().json()["kvferry"]["attempts"] == 3


async def test_stream_without_a_seed_keeps_its_own_through_a_failed_step(tmp_path):
    model = ScriptedModel()
    nodes = Node("p", Role.PREFILL), Node("d", Role.DECODE, model), Node("e", Role.DECODE, model)
    async with routing(tmp_path, *nodes) as cluster:
        model.fail_at = [20]
        events = stream_events(await cluster.complete(**STREAM, temperature=1))
        (seed,) = {chunk.sampling.seed for chunk in model.chunks}
        assert events[-1]["kvferry"]["attempts"] == 2
        assert list_content(events) == list_content(stream_events(await cluster.complete(**STREAM, temperature=1, seed=seed)))
        await wait_until_idle(*nodes)


async def test_failed_step_without_failover_ends_a_stream_with_an_error_and_repeats_another_request(tmp_path):
    prefills = ScriptedModel()
    decodes = ScriptedModel()
    nodes = [Node(name, Role.PREFILL, prefills) for name in ("p", "q")] + [
        Node(name, Role.DECODE, decodes) for name in ("d", "e")
    ]
    async with routing(tmp_path, *nodes, max_failovers=0) as cluster:
        expected = (await cluster.complete(max_tokens=40)).json()
        decodes.fail_at = [20]
        events = stream_events(await cluster.complete(**STREAM))
        assert "an engine step failed" in events[-1]["error"]["message"]
        assert join_text([expected]).startswith(join_text(events))
        for model, length in ((decodes, 20), (prefills, 1)):
            model.fail_at = [length]
            answer = (await cluster.complete(max_tokens=40)).raise_for_status().json()
            assert (answer["choices"], answer["kvferry"]["attempts"]) == (expected["choices"], 2)
        decodes.fail_at = [1] * 3
        response = await cluster.complete()
        assert (response.status_code, response.json()["error"]["code"]) == (500, "internal")
        assert decodes.fail_at == [1], "it is retried only once"
        await wait_until_idle(*nodes)


async def test_running_stream_survives_its_sidecar_and_hand_offs_resume_after_a_restart(tmp_path):
    prefill, decode = create_pair()
    async with routing(tmp_path, prefill, decode) as cluster:
        expected = join_text(stream_events(await cluster.complete(**STREAM)))
        decode.model.pause_at = 20
        asking = asyncio.create_task(cluster.complete(**STREAM))
        await wait_for_pause(decode)
        await decode.stop_sidecar()

        async def is_unready():
            return (await cluster.http.get("/ready")).status_code == 503

        await wait_for(is_unready, "the router has noticed")
        decode.model.pause_at = None
        events = stream_events(await asking)
        assert (join_text(events), events[-1]["kvferry"]["attempts"]) == (expected, 1)
        await decode.start_sidecar()
        await cluster.ready()

        await prefill.stop_sidecar()  # Its next one has another port, and so the hand-offs have another source.
        await wait_for(is_unready, "the router has noticed")
        await prefill.start_sidecar()
        await cluster.ready()
        assert join_text(stream_events(await cluster.complete(**STREAM))) == expected
        await wait_until_idle(prefill, decode)


async def test_other_instances_serve_when_some_have_stopped(tmp_path):
    nodes = *create_pair(), Node("q", Role.PREFILL), Node("e", Role.DECODE)
    async with routing(tmp_path, *nodes) as cluster:
        await nodes[0].stop_worker()
        await nodes[1].stop_worker()
        for _ in range(4):
            summary = (await cluster.complete()).raise_for_status().json()["kvferry"]
            assert (summary["prefill"], summary["decode"]) == ("q", "e")
        assert (await cluster.http.get("/ready")).status_code == 200


@pytest.mark.parametrize("stream", [False, True])
async def test_deadline_and_a_client_that_leaves_free_both_instances(stream, tmp_path):
    prefill, decode = create_pair()
    async with routing(tmp_path, prefill, decode, request_timeout=2.0) as cluster:
        for node, length in ((prefill, 1), (decode, 20)):
            node.model.pause_at = length
            asking = asyncio.create_task(cluster.complete(max_tokens=40, stream=stream))
            await wait_for_pause(node)
            asking.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await asking
            await wait_until_idle(prefill, decode)
            node.model.pause_at = None
        assert 'kvferry_requests_total{endpoint="completions",outcome="cancelled"} 2.0' in await cluster.metrics()

        decode.model.pause_at = 20
        response = await cluster.complete(max_tokens=40, stream=stream)
        assert response.status_code == (200 if stream else 504)
        error = (stream_events(response)[-1] if stream else response.json())["error"]
        assert error["code"] == "deadline_exceeded"
        assert "stage=" in error["message"]
        await wait_until_idle(prefill, decode)


async def test_request_waits_for_room_on_the_decode_instance_before_its_prompt_is_computed(tmp_path):
    prefill, decode = create_pair(num_blocks=4)
    async with routing(tmp_path, prefill, decode) as cluster:
        decode.model.pause_at = 50
        first = asyncio.create_task(cluster.complete(prompt=[1] * 49, max_tokens=8))
        await wait_for_pause(decode)
        second = asyncio.create_task(cluster.complete(prompt=[2] * 49, max_tokens=8))
        await asyncio.sleep(0.3)
        assert len(prefill.model.chunks) == 1
        decode.model.pause_at = None
        assert [each.json()["kvferry"]["attempts"] for each in await asyncio.gather(first, second)] == [1, 1]


async def test_stopping_router_sends_its_clients_an_error(tmp_path):
    node = Node("x", Role.BOTH)
    node.model.pause_at = 20
    async with routing(tmp_path, node) as cluster:
        asking = asyncio.create_task(cluster.complete(**STREAM))
        await wait_for_pause(node)
        await cluster.stop()
        assert "stopping" in stream_events(await asking)[-1]["error"]["message"]
        await wait_until_idle(node)
