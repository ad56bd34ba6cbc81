"""Rollouts of real vLLMs under agent traffic through two routers lose and change no answer."""

import asyncio
import contextlib
import itertools
import os
import re
import secrets
import signal
from dataclasses import dataclass, replace
from types import SimpleNamespace

import httpx
import pytest
import pytest_asyncio

from tests.fakes.agent_streams import (
    ANSWER,
    CHAT,
    FEW_LETTERS,
    MESSAGES,
    QUESTION,
    RESPONSES,
    TEXT,
    TOOLS,
    Sdks,
    build_case,
    count,
    number_ids,
    summarize,
)
from tests.fakes.cluster import eventually
from tests.fakes.vllm import free_port, router_process
from tests.support.daemons import Daemon
from tests.support.process_table import list_descendants
from tests.support.redis_server import RedisServer
from tests.support.tiny_models import add_tool_calls, tiny_llama
from tests.vllm.support.agent_fleet import drain
from tests.vllm.support.deployment import AS_ON_GPU, Instance
from tests.vllm.support.engines import POOL_BYTES
from tests.vllm.support.fleet import expected_tokens
from tests.vllm.support.installed import IS_OFFICIAL, PYTHON
from tests.vllm.support.moves import count_computed, drop_instance_details
from tests.vllm.support.servers import get_pid, minimal_config, ready, serving
from tests.vllm.support.verifying import verify_fleet

pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not PYTHON or not IS_OFFICIAL, reason="needs vLLM with its V2 model runner: run make test-vllm"),
    pytest.mark.asyncio(loop_scope="module"),
]

# The pages are those of GPUs. The CPU kernels pack theirs, which then cannot move to another block size.
FLAGS = ("--attention-backend=CUSTOM", "--enable-auto-tool-choice", "--tool-call-parser=hermes", "--reasoning-parser=qwen3")
SETTINGS = (
    ("--max-model-len=896",),
    ("--block-size=64", "--max-num-seqs=12", '--override-generation-config={"repetition_penalty": 1.4}'),
)
# A response must outlast the start of a drain and its own move.
NUM_LONG_TOKENS = 160


@dataclass(frozen=True)
class Release:
    """The indices of a checkpoint and of an entry of ``SETTINGS``."""

    weights: int = 0
    settings: int = 0


class Fleet:
    """One prefill and two decode instances of ``release``, which two routers find in Redis."""

    def __init__(self, folder, stack, directory):
        self.release = Release()
        self.checkpoints = [add_tool_calls(tiny_llama(folder / f"model{seed}", seed, head_dim=32)) for seed in range(2)]
        self.instances = []
        self.routers = []
        self._folder = folder
        self._stack = stack
        self._directory = directory
        self._numbers = itertools.count()

    async def start_instances(self, release, roles=("prefill", "decode", "decode")):
        instances = []
        for role in roles:
            name = f"{role}{next(self._numbers)}"
            stack = await self._stack.enter_async_context(contextlib.AsyncExitStack())
            port = free_port()
            sidecar = Daemon(name, self._folder, self._directory, f"--role={role}", f"--engine-url={port}", pool_bytes=POOL_BYTES)
            stack.push_async_callback(sidecar.close)
            log = self._folder / f"{name}.serve.log"
            flags = (*FLAGS, *SETTINGS[release.settings])
            server = serving(self.checkpoints[release.weights], log, minimal_config(sidecar) | AS_ON_GPU, *flags, port=port)
            url = await stack.enter_async_context(server)
            http = httpx.AsyncClient(base_url=url, timeout=120, trust_env=False, limits=httpx.Limits(max_keepalive_connections=0))
            instance = Instance(await stack.enter_async_context(http), log)
            instance.name = name
            instance.stop = stack.aclose
            instance.sdks = await stack.enter_async_context(contextlib.aclosing(Sdks(instance.url)))
            instances.append(instance)
        await ready([each.url for each in instances])
        await asyncio.gather(*(each.sdks.read(*build_case(CHAT, 2)) for each in instances))  # First requests are slow.
        return instances

    async def start_router(self):
        flags = [f"--directory={self._directory}", "--stall-timeout=300"]  # An interpreted step can exceed the default.
        http = await self._stack.enter_async_context(router_process([], [], extra=flags))

        async def metrics():
            return (await http.get("/metrics")).text

        url = str(http.base_url).rstrip("/")
        sdks = await self._stack.enter_async_context(contextlib.aclosing(Sdks(url)))
        self.routers.append(SimpleNamespace(url=url, http=http, metrics=metrics, sdks=sdks))

    async def wait_for_decodes(self, number):
        async def are_available():
            for router in self.routers:
                instances = (await router.http.post("/admin/api/ListInstances", json={})).json()["instances"]
                if sum(each["role"] == "decode" and each["state"] == "ready" for each in instances) != number:
                    return False
            return True

        await eventually(are_available, f"both routers use {number} decode instances", 120)

    async def count(self, outcome):
        return sum([await count(router, outcome) for router in self.routers])


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fleet(tmp_path_factory):
    folder = tmp_path_factory.mktemp("rollout")
    async with contextlib.AsyncExitStack() as stack:
        redis = RedisServer(folder)
        stack.callback(redis.kill)
        fleet = Fleet(folder, stack, redis.url)
        fleet.instances = await fleet.start_instances(fleet.release)
        await verify_fleet([fleet.instances[0].url], [each.url for each in fleet.instances[1:]], directory=redis.url)
        await fleet.start_router()
        await fleet.start_router()
        await fleet.wait_for_decodes(2)
        yield fleet


async def ask(server, case, *, stream):
    if stream:
        return drop_instance_details(summarize(case[0], await server.sdks.read(*case)))
    return drop_instance_details(number_ids((await server.sdks.send(*case, stream=False)).to_dict(warnings=False), {}))


def build_tool_round(path):
    """Return the messages of a tool call and its result."""
    arguments = '{"city": "Oslo"}'
    if path == RESPONSES:
        call = {"type": "function_call", "call_id": "call_1", "name": "weather", "arguments": arguments}
        result = {"type": "function_call_output", "call_id": "call_1", "output": "3 degrees"}
        return [{"role": "assistant", "content": "I will look."}, call, result]
    if path == MESSAGES:
        call = {"type": "tool_use", "id": "call_1", "name": "weather", "input": {"city": "Oslo"}}
        result = {"type": "tool_result", "tool_use_id": "call_1", "content": "3 degrees"}
        return [
            {"role": "assistant", "content": [{"type": "text", "text": "I will look."}, call]},
            {"role": "user", "content": [result]},
        ]
    call = {"id": "call_1", "type": "function", "function": {"name": "weather", "arguments": arguments}}
    return [
        {"role": "assistant", "content": "I will look.", "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "call_1", "content": "3 degrees"},
    ]


class Agent:
    """A conversation whose turns alternate between the routers. ``turns`` has the request and the answer of each."""

    def __init__(self, routers, path, *, stream):
        self.turns = []
        self.stream = stream
        self._path = path
        self._routers = itertools.cycle(routers)
        self._salt = secrets.token_hex(8)
        self._messages = [{"role": "user", "content": QUESTION}]

    async def ask_for_text(self, num_tokens):
        answer = await self._ask(num_tokens, **ANSWER, **FEW_LETTERS)
        longest_word = max(re.findall("[a-z]+", str(answer)), key=len)
        self._messages += [{"role": "assistant", "content": longest_word[:40]}, {"role": "user", "content": "Go on."}]

    async def call_tools(self):
        assert "weather" in str(await self._ask(40, tools=TOOLS[self._path]))
        self._messages += build_tool_round(self._path)

    async def _ask(self, num_tokens, **fields):
        history = {"input" if self._path == RESPONSES else "messages": list(self._messages)}
        case = build_case(self._path, num_tokens, cache_salt=self._salt, min_tokens=0 if "tools" in fields else num_tokens)
        case[1].update(history | fields)
        answer = await ask(next(self._routers), case, stream=self.stream)
        self.turns.append((case, answer))
        return answer


async def add_up(instances, counter):
    return sum([await each.read_counter(counter) for each in instances])


async def roll_out(fleet, release):
    """Replace all instances while agents converse, check every answer, and return what the first drain has done.

    One decode instance is drained, and the other gets SIGTERM. The prefill instances are the undisturbed engines.
    """
    old_prefill, *old_decodes = fleet.instances
    new = await fleet.start_instances(release)
    new_prefill, *new_decodes = new
    await fleet.wait_for_decodes(4)
    for instance in new:  # This stands for their start, whose time a test cannot choose.
        await instance.post("/pause")
    await fleet.wait_for_decodes(2)
    kinds = itertools.product((True, False), (CHAT, MESSAGES, RESPONSES))
    agents = [Agent(fleet.routers[:: (-1) ** number], path, stream=stream) for number, (stream, path) in enumerate(kinds)]
    await asyncio.gather(*(agent.call_tools() for agent in agents))
    has_drained = asyncio.Event()
    num_answered = 0

    async def converse(agent):
        nonlocal num_answered
        await agent.ask_for_text(NUM_LONG_TOKENS)
        num_answered += 1
        await has_drained.wait()  # Until then, each hand-off is a move.
        await agent.call_tools()
        await agent.ask_for_text(24)

    async def have_started():
        return sum([await each.read_metric("num_requests_running") for each in old_decodes]) + num_answered == len(agents)

    async def measure():
        targets = [old_decodes[1], *new_decodes]
        return {
            "moved": await fleet.count("moved"),
            "received": await add_up(targets, "kvferry_received_prompts"),
            "received by new": await add_up(new_decodes, "kvferry_received_prompts"),
            "computed": sum([await count_computed(each.url) for each in (*old_decodes, *new_decodes)]),
        }

    async def is_empty():
        return not await old_decodes[0].read_metric("num_requests_running")

    num_recomputed = await fleet.count("resumed")
    async with asyncio.TaskGroup() as group:
        for agent in agents:
            group.create_task(converse(agent))
        await eventually(have_started, "all long turns run on the old instances", 240)
        before = await measure()
        for instance in new:
            await instance.post("/resume")
        await fleet.wait_for_decodes(4)
        group.create_task(drain(fleet.routers[0], old_decodes[0].name))
        await eventually(is_empty, "the drained instance is empty", 240)
        effects = {name: value - before[name] for name, value in (await measure()).items()}
        has_drained.set()
        os.kill(get_pid(old_decodes[1].url), signal.SIGTERM)
        await drain(fleet.routers[1], old_prefill.name)
    for instance in old_decodes:
        await instance.stop()
    fleet.instances = new
    fleet.release = release
    try:
        await asyncio.gather(*(check_answers(agent, old_prefill, new_prefill) for agent in agents))
        case, answer = agents[0].turns[-1]
        assert await ask(old_prefill, case, stream=True) != answer, "the releases differ in their answers"
    finally:
        await old_prefill.stop()
    await fleet.wait_for_decodes(2)
    assert (await fleet.count("failed"), await fleet.count("resumed")) == (0, num_recomputed)
    return effects


async def check_answers(agent, old, new):
    """The first two turns have started on the old release. A later one may have started on either."""
    assert len(agent.turns) == 4
    for number, (case, answer) in enumerate(agent.turns):
        if number < 2 or answer != await ask(new, case, stream=agent.stream):
            assert answer == await ask(old, case, stream=agent.stream), f"turn {number} on {case[0]}"


@pytest.mark.healthy_fleet
async def test_rollout_to_other_weights_moves_requests_only_between_old_instances(fleet):
    effects = await roll_out(fleet, replace(fleet.release, weights=1 - fleet.release.weights))
    assert effects["received by new"] == 0, effects
    assert effects["moved"] >= 1, "the drain has met running requests, and the other old instance has taken them"


async def test_rollout_that_changes_engine_settings_migrates_running_requests_with_their_kv(fleet):
    effects = await roll_out(fleet, replace(fleet.release, settings=1 - fleet.release.settings))
    assert effects["received"] >= effects["moved"] >= 2, effects
    assert effects["received by new"] >= 1, effects
    assert effects["computed"] <= effects["received"] * 65, "a move computes at most a block and a token"


async def test_stream_fails_over_after_all_instances_have_loaded_the_next_checkpoint(fleet):
    release = replace(fleet.release, weights=1 - fleet.release.weights)
    checkpoint = fleet.checkpoints[release.weights]
    prompt = list(range(40))
    # After another test, the instances may default to a repetition penalty, which the reference does not apply.
    case = build_case(TEXT, 100, prompt=prompt, ignore_eos=True, return_token_ids=True, repetition_penalty=1)
    events = []
    reading = asyncio.create_task(fleet.routers[0].sdks.read(*case, events=events))
    await eventually(lambda: len(events) > 2, "the stream has started", 120)
    [victim] = [each for each in fleet.instances[1:] if await each.read_metric("num_requests_running")]
    await victim.post("/pause?mode=keep&clear_cache=false")
    for instance in fleet.instances:
        await instance.reload(checkpoint, reset=False)
    fleet.release = release
    num_events = len(events)
    await victim.post("/resume")
    await eventually(lambda: len(events) > num_events + 50, "the stream runs on the new weights", 240)
    num_resumed = await fleet.count("resumed")
    for pid in (get_pid(victim.url), *list_descendants(get_pid(victim.url))):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    try:
        await reading
    finally:
        await victim.stop()
        fleet.instances.remove(victim)
        fleet.instances += await fleet.start_instances(release, ["decode"])
        await fleet.wait_for_decodes(2)
    tokens = [token for event in events for choice in event["choices"] for token in choice["token_ids"]]
    assert len(tokens) == 100
    assert [tokens[-8:]] == expected_tokens(checkpoint, [prompt + tokens[:-8]])
    assert await fleet.count("resumed") == num_resumed + 1
