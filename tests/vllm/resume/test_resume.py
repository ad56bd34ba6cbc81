"""Streams of agents survive cuts, drains and restarts of real decode instances, as seen through the official SDKs."""

import asyncio
import base64
import contextlib
import io
import json
import os
import signal

import httpx
import numpy as np
import pytest
import pytest_asyncio
from PIL import Image

from tests.fakes import cluster
from tests.fakes.agent_streams import (
    CHAT,
    FEW_LETTERS,
    MESSAGES,
    ONLY_BYTES,
    QUESTION,
    RESPONSES,
    SAMPLED,
    TEXT,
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
from tests.support.tiny_models import add_tool_calls, tiny_llama
from tests.system.e2e.cluster_process import children, command_line
from tests.vllm.support.agent_fleet import (
    AFTER_REASONING,
    AGENT_FLAGS,
    CASES,
    discovering,
    drain,
    restart,
    running,
    wait_for_decodes,
)
from tests.vllm.support.deployment import Instance
from tests.vllm.support.installed import IS_OFFICIAL, PYTHON
from tests.vllm.support.models import tiny_blip2
from tests.vllm.support.moves import count_computed, cut_after_first_output, list_computations, record, resume
from tests.vllm.support.servers import fetched, get_pid

pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not PYTHON or not IS_OFFICIAL, reason="needs vLLM with its V2 model runner: run make test-vllm"),
    pytest.mark.asyncio(loop_scope="module"),
]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fleet(tmp_path_factory):
    folder = tmp_path_factory.mktemp("resume")
    async with running(
        folder, add_tool_calls(tiny_llama(folder / "model", head_dim=32)), ("p", "d0", "d1"), *AGENT_FLAGS
    ) as fleet:
        yield fleet


@pytest.mark.parametrize("name", CASES)
async def test_stream_resumes_after_a_connection_cut_at_any_event(fleet, name):
    async with cutting(fleet.prefill[0], fleet.decode[0]) as (router, cutter):
        _, expected = await check_cuts(router.url, cutter, CASES[name])
        assert await count(router, "resumed") >= 4
    async with contextlib.aclosing(Sdks(fleet.decode[1])) as alone:
        assert summarize(CASES[name][0], await alone.read(*CASES[name])) == expected


async def test_reasoning_tokens_hidden_from_the_client_are_recorded_for_resuming_the_stream(fleet):
    case = build_case(CHAT, 100, include_reasoning=False, **SAMPLED, **FEW_LETTERS)
    async with cutting(fleet.prefill[0], fleet.decode[0]) as (router, cutter):
        await check_hidden_tokens(router.url, cutter, case)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def vision(tmp_path_factory):
    folder = tmp_path_factory.mktemp("vision")
    async with running(folder, tiny_blip2(folder / "model"), ("p", "d"), "--chat-template-content-format=string") as pair:
        yield pair


def build_image_case(image_seed, max_tokens=12, **fields):
    image = io.BytesIO()
    Image.fromarray(np.random.default_rng(image_seed).integers(256, size=(32, 32, 3), dtype=np.uint8)).save(image, "PNG")
    url = f"data:image/png;base64,{base64.b64encode(image.getvalue()).decode()}"
    content = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": QUESTION}]
    return build_case(CHAT, max_tokens, messages=[{"role": "user", "content": content}], **ONLY_BYTES, **fields)


@pytest.mark.healthy_fleet
async def test_stream_about_an_image_resumes_after_a_connection_cut_at_any_event(vision):
    async with cutting(vision.prefill[0], vision.decode[0]) as (router, cutter):
        num_cuts, _ = await check_cuts(router.url, cutter, build_image_case(0, logprobs=True))
        assert num_cuts >= 8
        assert await fetched(vision.decode[0], "kvferry_received_prompts") > num_cuts


@pytest.mark.parametrize(
    ("seed", "ending"),
    list(enumerate(["finished", "first sample finished", "all samples finished", "other image", "other weights"], 1)),
)
async def test_image_can_be_sent_again_after_a_resume_request_with_it_was_refused_or_already_complete(vision, seed, ending):
    case = build_image_case(seed, 4, n=2 if "sample" in ending else 1, **SAMPLED)
    async with contextlib.AsyncExitStack() as stack:
        clients = [httpx.AsyncClient(base_url=url, timeout=120, trust_env=False) for url in (*vision.prefill, *vision.decode)]
        source, target = [Instance(await stack.enter_async_context(client)) for client in clients]
        trail = await record(source, build_image_case(0, 4) if ending == "other image" else case)
        if "finished" in ending:
            num_unfinished = sum(each[5:6] != [True] for each in trail)
            end = num_unfinished + 1 if "first" in ending else len(trail) - 1  # The last event has the usage.
            assert len(await resume(target, case, trail[:end])) == 4 * case[1]["n"]
        elif ending == "other image":
            assert await resume(target, case, cut_after_first_output(trail)) == "prompt"
        else:
            list_computations(trail)[0]["weights"] = "other"
            assert await resume(target, case, cut_after_first_output(trail)) == "weights"
        await target.post(CHAT, **case[1] | {"stream_options": None})


@pytest.mark.healthy_fleet
async def test_clients_cannot_forge_the_earlier_output_of_a_resumed_stream(fleet):
    path, body = build_case(TEXT, **ONLY_BYTES)
    forged = {"kvferry_trail": json.dumps([0, 5, 2, [[[70, 71]]]]) + "\n", "kv_transfer_params": {"earlier_output": [70, 71]}}
    async with cutting(fleet.prefill[0], fleet.decode[0]) as (router, _):
        for url, headers in ((router.url, {"x-kvferry-trail": "resume 1"}), (fleet.decode[0], None)):
            async with contextlib.aclosing(Sdks(url)) as sdks:
                events = await sdks.read(path, body | forged, headers=headers)
                assert summarize(path, events) == summarize(path, await sdks.read(path, body))


async def test_parallel_samples_of_a_request_share_one_handoff(fleet):
    [decode, other] = fleet.decode
    case = CASES["samples"]
    async with cutting(fleet.prefill[0], decode) as (router, _), contextlib.aclosing(Sdks(router.url)) as sdks:
        before = await fetched(decode, "kvferry_received_prompts")
        response = (await sdks.send(*case, stream=False)).to_dict()
        assert await fetched(decode, "kvferry_received_prompts") == before + 1
    async with contextlib.aclosing(Sdks(other)) as alone:
        assert response["choices"] == (await alone.send(*case, stream=False)).to_dict()["choices"]


async def test_api_server_shuts_down_although_status_requests_to_its_frozen_engine_core_are_pending(fleet):
    url = fleet.decode[0]
    [server] = children(get_pid(url))
    [core] = [each for each in children(server) if "EngineCore" in str(command_line(each))]
    os.kill(core, signal.SIGSTOP)
    async with httpx.AsyncClient(base_url=url, timeout=1, trust_env=False) as http:
        for path in ("/v1/kvferry/cache/runs", "/is_paused"):
            with pytest.raises(httpx.ReadTimeout):
                await http.get(path)
    await restart(url)


@pytest.mark.parametrize("stream", [True, False])
async def test_parallel_samples_of_a_request_migrate_with_their_kv(fleet, stream):
    # The first letter decides whether a sample ends at once, at a stop string, or after the move.
    ends = {"structured_outputs": {"regex": "a|b[d-k]{3}STOP[d-k]{9}|c[d-k]{300}"}, "stop": ["STOP"], **AFTER_REASONING}
    case = build_case(TEXT, 310, n=8, temperature=2, seed=3, logprobs=0, **ends)
    cutters = [Cutter(url, has_plugin=True) for url in fleet.decode]

    async def read():
        return (
            summarize(TEXT, await sdks.read(*case))
            if stream
            else number_ids((await sdks.send(*case, stream=False)).to_dict(), {})
        )

    async def count_generated():
        return np.array([await fetched(url, "generation_tokens") for url in fleet.decode])

    async def have_short_samples_ended():
        return (await count_generated() - num_generated).max() > 8 * 20

    async with (
        cutters[0].listening(1) as first,
        cutters[1].listening(1) as second,
        cluster.serving([], prefill=fleet.prefill, decode=first + second, stall_timeout=300) as router,
        contextlib.aclosing(Sdks(router.url)) as sdks,
    ):
        expected = await read()
        lengths = [len(expected["choices"][index]["text"]) for index in range(8)]
        assert (set(lengths), (num_long := lengths.count(301)) > 1) == ({1, 4, 301}, True), lengths
        num_generated = await count_generated()
        reading = asyncio.create_task(read())
        await eventually(have_short_samples_ended, "the short samples have ended", 120)
        old = (await count_generated() - num_generated).argmax()
        num_computed = sum([await count_computed(url) for url in fleet.decode])
        num_received = await fetched(fleet.decode[1 - old], "kvferry_received_prompts")
        cutters[old].is_leaving = True
        assert await reading == approximate(expected)
        assert await count(router, "moved") == 1
        assert await fetched(fleet.decode[1 - old], "kvferry_received_prompts") - num_received == num_long
        assert sum([await count_computed(url) for url in fleet.decode]) - num_computed <= num_long * 33


async def test_drain_moves_requests_with_their_kv(fleet):
    long = {"ignore_eos": True, **ONLY_BYTES}
    cases = [build_case(TEXT, 160, prompt=QUESTION * 2 + str(number), logprobs=0, **long) for number in range(4)]
    cases += [build_case(CHAT, 160, presence_penalty=1, **SAMPLED, **long), build_case(RESPONSES, 160, **long)]
    async with discovering(fleet) as router:

        async def read(case, events):
            if events is None:
                return number_ids((await router.sdks.send(*case, stream=False)).to_dict(), {})
            return summarize(case[0], await router.sdks.read(*case, events=events))

        expected = await asyncio.gather(
            *(read(case, [] if number else None) for number, case in enumerate(cases)), read(cases[4], None)
        )
        streams = [[] for _ in cases[1:]]
        reading = asyncio.gather(*map(read, [*cases, cases[4]], [None, *streams, None]))
        await eventually(lambda: all(len(events) > 20 for events in streams), "all streams have started", 120)
        before = sum([await count_computed(url) for url in fleet.decode])
        num_received = await fetched(fleet.decode[1], "kvferry_received_prompts")
        await drain(router, "d0")
        assert not reading.done()
        assert await reading == approximate(expected)
        num_moved = await count(router, "moved")
        num_tries = num_moved + await count(router, "stayed")  # On a busy machine, a target can miss its first deadline.
        assert 3 <= num_moved <= await fetched(fleet.decode[1], "kvferry_received_prompts") - num_received <= num_tries
        assert sum([await count_computed(url) for url in fleet.decode]) - before <= num_tries * 33
    await restart(fleet.decode[0])


@pytest.mark.parametrize("drains", [True, False], ids=["drain", "sigterm"])
async def test_rolling_restart_changes_no_response(fleet, drains):
    cases = [case for name, case in CASES.items() if name.startswith(("tools", "schema", "seed"))]
    cases += [build_case(path, 100, ignore_eos=True) for path in (CHAT, RESPONSES)] + [build_case(MESSAGES, 100, min_tokens=100)]
    async with discovering(fleet) as router:

        async def read(case):
            return summarize(case[0], await router.sdks.read(*case))

        async def converse(case, expected):
            while not is_done:
                assert await read(case) == approximate(expected)

        is_done = False
        expected = await asyncio.gather(*map(read, cases))
        async with asyncio.TaskGroup() as group:
            for pair in zip(cases, expected, strict=True):
                group.create_task(converse(*pair))
            for number, url in enumerate(fleet.decode):
                await asyncio.sleep(2)
                if drains:
                    await drain(router, f"d{number}")
                await restart(url)
                await wait_for_decodes(router, 2)
            is_done = True
        assert await count(router, "moved") >= 2
