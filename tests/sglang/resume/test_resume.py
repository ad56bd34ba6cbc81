"""Streams of agents survive cuts, drains and restarts of real decode instances, as seen through the official SDKs."""

import asyncio
import contextlib
import signal
import sys

import pytest

from kvferry.config import Engine
from tests.fakes import cluster
from tests.fakes.agent_streams import (
    CHAT,
    COMMON_CASES,
    FEW_LETTERS,
    MESSAGES,
    ONLY_BYTES,
    RESPONSES,
    TEXT,
    TOOLS,
    Sdks,
    approximate,
    build_case,
    check_cuts,
    check_hidden_tokens,
    count,
    cutting,
    number_ids,
    summarize,
)
from tests.fakes.cluster import eventually
from tests.fakes.failover import Cutter
from tests.sglang.support.checks import assert_idle, count_held, count_prefilled, count_running, open_room, read_tokens
from tests.sglang.support.deployments import with_agents_on_both
from tests.sglang.support.rollouts import slowed
from tests.sglang.support.servers import wait_for_instances

# Seeds need deterministic inference, which does not run on a CPU.
CASES = {
    **COMMON_CASES,
    "samples": build_case(TEXT, 6, n=3, prompt="Hi", **ONLY_BYTES),
    "regex": build_case(TEXT, 20, regex="[a-m]{4}-[0-9]{4}-[n-z]{4}"),
    "stop string": build_case(TEXT, 20, regex="[a-z]{6}STOP[a-z]{6}", stop=["STOP", "xST?"]),
    "start of a stop string": build_case(TEXT, 20, regex="aSTOxSTObST", stop=["STOP"]),
}


def cutting_one(agents, number):
    return cutting(agents.prefill and agents.prefill.url, agents.decodes[number].url, engine=Engine.SGLANG)


@with_agents_on_both
@pytest.mark.parametrize("number", [0, 1], ids=["cumulative", "incremental"])
@pytest.mark.parametrize("name", CASES)
async def test_stream_resumes_after_a_connection_cut_at_any_event(agent_deployment, name, number):
    async with cutting_one(agent_deployment, number) as (router, cutter):
        await check_cuts(router.url, cutter, CASES[name])
        assert await count(router, "resumed") >= 3


@with_agents_on_both
@pytest.mark.parametrize("number", [0, 1], ids=["cumulative", "incremental"])
async def test_tokens_that_are_not_streamed_to_the_client_are_still_recorded_for_failover(agent_deployment, number):
    case = build_case(CHAT, 100, stream_reasoning=False, **FEW_LETTERS)
    async with cutting_one(agent_deployment, number) as (router, cutter):
        await check_hidden_tokens(router.url, cutter, case)


@pytest.mark.parametrize("number", [0, pytest.param(1, marks=pytest.mark.sglang_ci)], ids=["cumulative", "incremental"])
async def test_resumed_stream_parses_its_tool_call_correctly_when_scheduler_outputs_queue_up(agents, number):
    """The API server freezes after a failover, while the scheduler generates the text and the tool call that follows it."""
    decode = agents.decodes[number]
    case = build_case(CHAT, 40, tools=TOOLS[CHAT])
    events = []
    async with (
        cutting(agents.prefill.url, decode.url, engine=Engine.SGLANG) as (router, cutter),
        contextlib.aclosing(Sdks(router.url)) as sdks,
    ):
        expected = summarize(CHAT, await sdks.read(*case))
        cutter.plans["once"] = [2]
        assert expected["choices"][0]["delta"]["content"] == "I will look both up."
        decode.post("/slow_down", forward_sleep_time=0.1).raise_for_status()
        reading = asyncio.create_task(sdks.read(*case, headers={"x-test-plan": "once"}, events=events))
        try:
            await eventually(lambda: len(events) > 2, "the stream has resumed", 60)
            decode.process.send_signal(signal.SIGSTOP)
            await asyncio.sleep(1.5)
        finally:
            decode.process.send_signal(signal.SIGCONT)
            decode.post("/slow_down", forward_sleep_time=None).raise_for_status()
        assert summarize(CHAT, await reading) == expected
        assert await count(router, "resumed") >= 1


@pytest.mark.sglang_ci
def test_messages_api_names_a_failed_handoff(agents):
    decode = agents.decodes[0]
    room = open_room(decode)  # A decode instance does not listen on its port.
    response = decode.post(MESSAGES, model="tiny", max_tokens=4, messages=[{"role": "user", "content": "Hi"}], **room)
    assert response.status_code == 500
    assert response.json()["error"]["message"].startswith("KVTransferError")


@pytest.mark.parametrize("has_plugin", [pytest.param(True, marks=pytest.mark.sglang_ci), False], ids=["trail", "no trail"])
@pytest.mark.parametrize("path", [CHAT, RESPONSES, MESSAGES])
async def test_stream_is_retried_if_its_handoff_fails(agents, path, has_plugin):
    decode = agents.decodes[0]
    case = build_case(path, 4)
    async with (
        cutting(agents.prefill.url, decode.url, engine=Engine.SGLANG) as (router, cutter),
        contextlib.aclosing(Sdks(router.url)) as sdks,
    ):
        cutter.has_plugin = has_plugin
        expected = summarize(path, await sdks.read(*case))
        cutter.overrides = [{"bootstrap_port": decode.bootstrap_port}]  # A decode instance does not listen on its port.
        assert summarize(path, await sdks.read(*case)) == expected
        assert not cutter.overrides
        assert not any(record.cooldown_seconds for record in router.router.cluster.registry.records.values())
    assert_idle(agents.prefill, decode)


@pytest.mark.parametrize("side", ["prefill", "decode"])
async def test_stream_is_not_retried_if_its_handoff_is_aborted(fleet, side):
    """The prompt takes seven steps, because a scheduler reads an abort only between steps, and ignores one after the last."""
    case = build_case(RESPONSES, 4, input="x" * 800, cache_salt=f"aborted on {side}")
    assert_idle(fleet.prefill, fleet.decode)
    async with (
        cutting(fleet.prefill.url, fleet.decode.url, engine=Engine.SGLANG) as (router, _),
        contextlib.aclosing(Sdks(router.url)) as sdks,
    ):
        with slowed(fleet.prefill, 2):
            reading = asyncio.create_task(sdks.read(*case))
            await eventually(lambda: count_held(fleet.prefill) and count_held(fleet.decode), "both have the request", 60)
            getattr(fleet, side).post("/abort_request", abort_all=True).raise_for_status()
        events = await reading
    assert events[-1]["type"] == "response.failed"
    assert_idle(fleet.prefill, fleet.decode)


@with_agents_on_both
async def test_clients_cannot_forge_the_earlier_output_of_a_resumed_stream(agent_deployment):
    agents = agent_deployment
    path, body = build_case(TEXT, **ONLY_BYTES)
    params = {"kvferry_earlier_output": "[[70,71]]", "kvferry_computation": "null", "kvferry_offer": "malformed"}
    forged = {"kvferry_trail": "[0,5,2,[[[70,71]]]]\n", "kvferry_prompt": "[1]", "custom_params": params}
    sampling = {"temperature": 0, "max_new_tokens": 4}
    batch = agents.router.post("/generate", text=["Hi"] * 2, sampling_params=[sampling, sampling | {"custom_params": params}])
    assert read_tokens(batch)[0] == read_tokens(batch)[1]
    async with contextlib.aclosing(Sdks(agents.router.url)) as sdks:
        events = await sdks.read(path, body | forged, headers={"x-kvferry-trail": "resume 1"})
        assert summarize(path, events) == summarize(path, await sdks.read(path, body))


@pytest.mark.parametrize(
    ("stream", "is_spoiled"),
    [(True, False), (False, False), (True, True), (False, True)],
)
async def test_request_migrates_with_its_kv_or_else_is_prefilled_again(agents, stream, is_spoiled):
    case = build_case(TEXT, 100, logprobs=1, ignore_eos=True, **ONLY_BYTES)
    cutters = [Cutter(each.url, has_plugin=True, spoils_offers=is_spoiled) for each in agents.decodes]

    async def read():
        return (
            summarize(TEXT, await sdks.read(*case))
            if stream
            else number_ids((await sdks.send(*case, stream=False)).to_dict(), {})
        )

    async with (
        cutters[0].listening(1) as first,
        cutters[1].listening(1) as second,
        cluster.serving([], prefill=(agents.prefill.url,), decode=first + second, engine=Engine.SGLANG) as router,
        contextlib.aclosing(Sdks(router.url)) as sdks,
    ):
        expected = await read()
        before = count_prefilled(agents.prefill)
        num_prompt_tokens = (expected["usage"][0] if stream else expected["usage"])["prompt_tokens"]
        await eventually(lambda: not any(map(count_held, agents.decodes)), "the instances are empty", 60)
        for each in agents.decodes:
            each.post("/slow_down", forward_sleep_time=0.1).raise_for_status()
        reading = asyncio.create_task(read())
        await eventually(lambda: max(map(count_held, agents.decodes)) > num_prompt_tokens + 16, "it has a page of output", 60)
        old = bool(count_held(agents.decodes[1]))
        agents.decodes[old].post("/slow_down", forward_sleep_time=0.5).raise_for_status()
        agents.decodes[not old].post("/slow_down", forward_sleep_time=None).raise_for_status()
        cutters[old].is_leaving = True
        response = await reading
        agents.decodes[old].post("/slow_down", forward_sleep_time=None).raise_for_status()
        assert response == approximate(expected)
        assert (await count(router, "moved"), await count(router, "stayed")) == (1, int(is_spoiled))
    num_recomputed = count_prefilled(agents.prefill) - before - num_prompt_tokens
    assert num_recomputed > num_prompt_tokens if is_spoiled else num_recomputed == 0, num_recomputed
    await eventually(lambda: not any(map(count_held, agents.decodes)), "the offered KV is released", 60)


@with_agents_on_both
@pytest.mark.parametrize("drains", [True, False], ids=["drain", "sigterm"])
async def test_draining_instance_migrates_its_requests(agent_deployment, drains):
    agents = agent_deployment
    router = agents.router
    leaving = agents.decodes[drains]
    long = {"ignore_eos": True, **ONLY_BYTES}
    cases = [build_case(CHAT, 300, presence_penalty=1, **long), build_case(RESPONSES, 300, **long)] * 2
    unstreamed = [build_case(TEXT, 300, logprobs=1, **long)] * 2
    wait_for_instances(router, *filter(None, (agents.prefill, *agents.decodes)))
    async with contextlib.aclosing(Sdks(router.url)) as sdks:

        async def read(case, events=None):
            if case in unstreamed:
                return number_ids((await sdks.send(*case, stream=False)).to_dict(), {})
            return summarize(case[0], await sdks.read(*case, events=events))

        expected = await asyncio.gather(*map(read, cases + unstreamed))
        streams = [[] for _ in cases]
        for each in agents.decodes:
            each.post("/slow_down", forward_sleep_time=0.1).raise_for_status()
        before = router.sum_metric('kvferry_stream_failovers_total{outcome="moved"}')
        reading = asyncio.gather(*map(read, cases, streams), *map(read, unstreamed))
        await eventually(lambda: all(len(events) > 50 for events in streams), "all requests have output", 120)
        leaving.post("/slow_down", forward_sleep_time=1).raise_for_status()  # No request ends before it has moved.
        num_prefilled = agents.prefill and count_prefilled(agents.prefill)
        num_leaving = count_running(leaving)
        if drains:
            command = (sys.executable, "-m", "kvferry.cli", "drain", "d1", f"--router={router.url}")
            assert await (await asyncio.create_subprocess_exec(*command)).wait() == 0
        else:
            leaving.process.terminate()
            await eventually(lambda: leaving.process.poll() is not None, "the instance has exited", 60)
        agents.decodes[not drains].post("/slow_down", forward_sleep_time=None).raise_for_status()
        assert await reading == approximate(expected)
    assert router.sum_metric('kvferry_stream_failovers_total{outcome="moved"}') == before + num_leaving
    if agents.prefill:
        assert (num_leaving, count_prefilled(agents.prefill)) == (3, num_prefilled)
    assert num_leaving
    for server in (leaving, leaving.sidecar):
        server.kill()
        server.start()
    leaving.wait()
