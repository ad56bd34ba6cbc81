"""A rollout to instances that differ neither changes nor loses an answer. The oracle is a pair that nothing disturbs."""

import asyncio
import contextlib
import json
import shutil
import signal

import pytest

from tests.fakes.agent_streams import CHAT, MESSAGES, ONLY_BYTES, QUESTION, RESPONSES, TEXT, TOOLS, build_case
from tests.fakes.cluster import eventually
from tests.sglang.support.checks import assert_idle, count_held, count_prefilled, count_running, flush, wait_for_handoff
from tests.sglang.support.rollouts import Rollout, list_tokens, paused, send_trail, slowed, wait_for_outcome
from tests.sglang.support.servers import AGENT_FLAGS, Servers, wait_until
from tests.support.tiny_models import add_tool_calls, tiny_llama

ENDLESS = {"ignore_eos": True, **ONLY_BYTES}
LONG = build_case(TEXT, 150, **ENDLESS)
# The API of each agent, whether it streams, and whether it calls tools during the rollout.
AGENTS = [
    (CHAT, True, True),
    (CHAT, False, False),
    (MESSAGES, False, True),
    (MESSAGES, True, False),
    (RESPONSES, True, True),
    (RESPONSES, False, False),
]


def build_turn(path, num_earlier, *, has_tools):
    """Return the request of an agent that has called a tool in each earlier turn."""
    history = [{"role": "user", "content": QUESTION}]
    for turn in range(num_earlier):
        call = f"call_{turn}"
        function = {"name": "weather", "arguments": '{"city": "Oslo"}'}
        use = {"type": "tool_use", "id": call, "name": "weather", "input": {"city": "Oslo"}}
        history += {
            CHAT: [
                {"role": "assistant", "content": "Wait.", "tool_calls": [{"id": call, "type": "function", "function": function}]},
                {"role": "tool", "tool_call_id": call, "content": "4 degrees"},
            ],
            MESSAGES: [
                {"role": "assistant", "content": [{"type": "text", "text": "Wait."}, use]},
                {"role": "user", "content": [{"type": "tool_result", "tool_use_id": call, "content": "4 degrees"}]},
            ],
            RESPONSES: [
                {"type": "function_call", "call_id": call, **function},
                {"type": "function_call_output", "call_id": call, "output": "4 degrees"},
            ],
        }[path]
    fields = {"input" if path == RESPONSES else "messages": history}
    return build_case(path, 24, **fields, **({"tools": TOOLS[path]} if has_tools else {}))


def take_turn(rollout, turn):
    """Return the future responses of all agents. Each alternates between the routers."""
    readings = []
    for number, (path, stream, has_tools) in enumerate(AGENTS):
        case = build_turn(path, turn, has_tools=has_tools or turn == 0)
        readings.append(rollout.read(case, stream=stream, router=(number + turn) % 2))
    return asyncio.gather(*readings)


@contextlib.asynccontextmanager
async def holding_turn(rollout, turn):
    """Yield the future responses of a turn, in the middle of which the old instance pauses, so that they outlast any move."""
    source = rollout.old[1]
    await eventually(lambda: not count_held(source), "the instance is empty", 60)
    with contextlib.ExitStack() as stack:
        with slowed(source, 0.6):
            reading = take_turn(rollout, turn)
            await eventually(lambda: count_running(source) == len(AGENTS), "all agents have output", 60)
            stack.enter_context(paused(source))
        yield reading


def roll(agents, old=0):
    return Rollout((agents.prefill, agents.decodes[old]), (agents.prefill, agents.decodes[1 - old]))


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    return add_tool_calls(tiny_llama(tmp_path_factory.mktemp("next"), seed=1))


@pytest.fixture
def extra(agents, tmp_path_factory):
    """Starts instances for one test."""
    with Servers(tmp_path_factory.mktemp("run"), agents.model) as servers:
        yield servers


@pytest.fixture(scope="module")
def odd(agents, tmp_path_factory):
    """A decode instance with the same weights, but another template, tool parser, sampling default and limits."""
    model = shutil.copytree(agents.model, tmp_path_factory.mktemp("odd") / "llama")
    template = model / "chat_template.jinja"
    template.write_text("Today is Monday. " + template.read_text())
    generation = model / "generation_config.json"
    generation.write_text(json.dumps(json.loads(generation.read_text()) | {"repetition_penalty": 2.0}))
    flags = (*AGENT_FLAGS, "--tool-call-parser=llama3", "--context-length=256", "--allow-auto-truncate")
    with Servers(tmp_path_factory.mktemp("run"), model) as servers:
        yield servers.start_instance("odd", "decode", *flags, overlaps=True, SGLANG_MAX_NEW_TOKENS_LIMIT="100").wait()


@pytest.mark.sglang_ci
async def test_running_agent_requests_migrate_with_their_kv_between_instances_whose_settings_differ_harmlessly(agents):
    async with roll(agents) as rollout:
        expected = [await take_turn(rollout, turn) for turn in range(3)]
        async with holding_turn(rollout, 1) as reading:
            num_prefilled = count_prefilled(agents.prefill)
            await rollout.switch()
            assert await asyncio.wait_for(reading, 90) == expected[1]
        assert await rollout.count("moved") == len(AGENTS)
        assert count_prefilled(agents.prefill) == num_prefilled
        assert await take_turn(rollout, 2) == expected[2]
    assert_idle(*agents.decodes)


async def test_running_request_is_not_migrated_to_other_weights_but_the_next_turn_uses_them(agents, extra, checkpoint):
    """Both pairs announce the same weight version, so only the target can tell that they differ."""
    flags = (*AGENT_FLAGS, f"--model-path={checkpoint}")
    new = [extra.start_instance(mode, mode, *flags, overlaps=True) for mode in ("prefill", "decode")]
    async with Rollout((agents.prefill, agents.decodes[1]), new) as rollout:
        await rollout.switch()
        of_new = [await take_turn(rollout, turn) for turn in range(3)]
        await rollout.use(*rollout.old)
        of_old = [await take_turn(rollout, turn) for turn in range(2)]
        assert of_old[1] != of_new[1]
        async with holding_turn(rollout, 1) as reading:
            await rollout.switch()
            await eventually(lambda: len(rollout.cutters[new[1]].trails) >= 2 * len(AGENTS), "the moves are tried again", 90)
        assert await reading == of_old[1]
        assert await rollout.count("moved") == 0
        assert await take_turn(rollout, 2) == of_new[2]
    assert_idle(*agents.decodes, *new)
    assert "the instance has other weights" in new[1].log.read_text()
    assert "Traceback" not in new[1].log.read_text().partition("the instance has other weights")[2]


@pytest.mark.sglang_ci
async def test_stream_that_fails_over_after_a_weight_update_continues_with_the_new_weights(agents, checkpoint):
    source = agents.decodes[1]
    events = []

    def load(path, version):
        for instance in (agents.prefill, *agents.decodes):
            with paused(instance):
                options = {"model_path": str(path), "weight_version": version, "flush_cache": False}
                instance.post("/update_weights_from_disk", **options).raise_for_status()
        flush(agents.prefill)

    def read_text(events):
        return "".join(choice["text"] for event in events for choice in event["choices"])

    letters = {"ignore_eos": True, "logit_bias": dict.fromkeys(range(64, 90), 50)}  # Each token is then one character.
    async with roll(agents, old=1) as rollout:
        rollout.callback(load, agents.model, "default")
        with slowed(source, 0.2):
            reading = await rollout.start(build_case(TEXT, 120, **letters), events=events)
            await asyncio.to_thread(load, checkpoint, "step-1")
            num_events = len(events)
            await eventually(lambda: len(events) > num_events + 4, "the new weights have produced tokens", 60)
            await rollout.switch()
            assert not rollout.cutters[agents.decodes[0]].trails  # A move could compute the old weights' KV again.
            rollout.cutters[source].disconnect()
            await reading
        [trail] = rollout.cutters[agents.decodes[0]].trails
        num_earlier = len(list_tokens(trail))
        text = read_text(events)
        rest = await rollout.read(build_case(TEXT, 120 - num_earlier, prompt=QUESTION + text[:num_earlier], **letters))
        assert text[num_earlier:] == rest["choices"][0]["text"]
        assert await rollout.read(build_case(RESPONSES, 2), stream=False)  # SGLang has renamed the model to its new path.


REFUSALS = {
    "short context": (build_case(TEXT, 48, prompt=[70] * 220, **ENDLESS), "context length"),
    "the scheduler's limit": (build_case(TEXT, 120, **ENDLESS), "context length"),
    "template": (build_case(CHAT, 24, **ENDLESS), "prompt"),
    "template on responses": (build_case(RESPONSES, 24, **ENDLESS), "prompt"),
    "template on messages": (build_case(MESSAGES, 24), "prompt"),
}


@pytest.mark.parametrize("name", REFUSALS)
def test_target_refuses_to_resume_with_another_model_or_settings_and_names_the_difference(agents, odd, name):
    case, difference = REFUSALS[name]
    records = send_trail(agents.prefill, agents.decodes[0], case)
    assert send_trail(agents.prefill, odd, case, records[:6]) == difference
    assert_idle(odd)
    assert "Traceback" not in odd.log.read_text()


async def test_request_migrates_to_an_instance_with_other_defaults_but_not_to_one_with_another_tool_parser(agents, odd, caplog):
    cases = [build_case(CHAT, 80, **ENDLESS), build_case(CHAT, 80, tools=TOOLS[CHAT], ignore_eos=True)]
    async with Rollout((agents.prefill, agents.decodes[0]), (agents.prefill, odd)) as rollout:
        for case, outcome in zip(cases, ("moved", "stayed"), strict=True):
            await rollout.use(*rollout.old)
            expected = await rollout.read(case)
            with slowed(agents.decodes[0], 0.4):
                reading = await rollout.start(case)
                await rollout.switch()
                await wait_for_outcome(rollout.routers, outcome, 1)
            assert await reading == expected
    assert "tool parser" in caplog.text


def thaw_prefill(agents):
    """Continue the stopped prefill instance, and wait until the next test can use it."""
    agents.prefill.signal(signal.SIGCONT)
    for decode in agents.decodes:
        wait_for_handoff(agents.prefill, decode)
    wait_until(lambda: agents.router.generate([70], 1).is_success, "the shared router uses the instance again")


@pytest.mark.parametrize("is_known", [True, False], ids=["down", "just died"])
async def test_request_migration_needs_no_prefill_instance(agents, is_known):
    async with roll(agents) as rollout:
        expected = await rollout.read(LONG)
        with slowed(agents.decodes[0], 0.3):
            reading = await rollout.start(LONG)
            await rollout.use(*agents.decodes, *([] if is_known else [agents.prefill]))
            agents.prefill.signal(signal.SIGSTOP)
            rollout.push_async_callback(asyncio.to_thread, thaw_prefill, agents)
            rollout.cutters[agents.decodes[0]].is_leaving = True
            assert await asyncio.wait_for(reading, 60) == expected
        assert await rollout.count("moved") == 1


@pytest.mark.parametrize(
    ("cause", "stream", "rid"),
    [
        pytest.param("move", False, "mine-1", marks=pytest.mark.sglang_ci),
        ("move", True, "mine-2"),
        ("move", True, None),
        ("move and return", True, "mine-3"),
        ("failover", True, "mine-4"),
    ],
)
async def test_abort_finds_a_request_by_the_id_that_its_client_knows(agents, cause, stream, rid):
    async with roll(agents) as rollout:
        await check_abort(rollout, cause, stream, rid)


async def test_retry_keeps_the_id_of_its_request(agents):
    events = []
    async with roll(agents) as rollout:
        await rollout.use(*rollout.cutters)
        cuts = [0]
        for decode in agents.decodes:
            rollout.cutters[decode].cuts = cuts
            rollout.enter_context(slowed(decode, 0.2))
        reading = await rollout.start(build_case(TEXT, 900, rid="retried", **ENDLESS), events=events)
        assert not cuts
        assert events[0]["id"] == "retried"
        for decode in agents.decodes:
            decode.post("/abort_request", rid="retried").raise_for_status()
        response = await asyncio.wait_for(reading, 20)
    assert response["choices"][0]["finish_reason"] == "abort"


async def check_abort(rollout, cause, stream, rid):
    decodes = rollout.old[1], rollout.new[1]
    events = []
    with slowed(decodes[0], 0.2), slowed(decodes[1], 0.2):
        reading = await rollout.start(build_case(TEXT, 900, rid=rid, **ENDLESS), stream=stream, events=events)
        if cause == "failover":
            await rollout.use(*rollout.cutters)
            rollout.cutters[decodes[0]].disconnect()
        else:
            await rollout.switch()
        await wait_for_outcome(rollout.routers, "resumed" if cause == "failover" else "moved", 1)
        if cause == "move and return":
            await rollout.use(*rollout.old)
            await wait_for_outcome(rollout.routers, "moved", 2)
        assert not reading.done()
        for instance in rollout.cutters:
            instance.post("/abort_request", rid=rid or events[0]["id"]).raise_for_status()
        response = await asyncio.wait_for(reading, 20)
    assert response["choices"][0]["finish_reason"] == "abort"
    assert_idle(*decodes)


@pytest.mark.healthy_fleet
async def test_requests_migrate_from_an_instance_with_several_api_servers_after_sigterm(agents, extra):
    source = extra.start_instance("several", "decode", *AGENT_FLAGS, "--tokenizer-worker-num=2", overlaps=True)
    extra.verify_fleet(agents.prefill, source, *agents.decodes)
    async with Rollout((agents.prefill, source), (agents.prefill, agents.decodes[0])) as rollout:
        await check_abort(rollout, "move and return", stream=True, rid="mine-5")
        expected = await take_turn(rollout, 1)
        await eventually(lambda: not count_held(source), "the instance is empty", 60)
        source.post("/slow_down", forward_sleep_time=2).raise_for_status()
        reading = take_turn(rollout, 1)
        await eventually(lambda: count_running(source) == len(AGENTS), "all agents have output", 60)
        num_prefilled = count_prefilled(agents.prefill)
        rollout.cutters[agents.decodes[0]].is_leaving = False
        source.process.terminate()
        assert await reading == expected
        assert await rollout.count("moved") == 2 + len(AGENTS)
        assert count_prefilled(agents.prefill) == num_prefilled
        await eventually(lambda: source.process.poll() is not None, "the instance has exited", 90)


async def test_stream_outlives_sigterm_and_a_migration_target_that_stalls_and_dies(agents, extra):
    source, target = (extra.start_instance(name, "decode", overlaps=True) for name in ("source", "target"))
    async with Rollout((agents.prefill, source), (agents.prefill, target)) as rollout:
        expected = await rollout.read(LONG)
        source.post("/slow_down", forward_sleep_time=0.2).raise_for_status()
        reading = await rollout.start(LONG)
        await rollout.use(*rollout.cutters)
        target.post("/slow_down", forward_sleep_time=60).raise_for_status()
        source.process.terminate()
        await eventually(lambda: rollout.cutters[target].trails, "the move has started", 60)
        await asyncio.sleep(11)  # SGLang looks for remaining requests every 5 s.
        target.kill()
        assert await asyncio.wait_for(reading, 90) == expected
        assert await rollout.count("moved") == 0
        await eventually(lambda: source.process.poll() is not None, "the source has exited", 90)
