"""Moves one stream between two real vLLMs at a chosen event, and sends trails straight to an instance."""

import asyncio
import contextlib
import json
import secrets

from tests.fakes import cluster
from tests.fakes.agent_streams import Sdks, count, summarize
from tests.fakes.cluster import eventually
from tests.fakes.failover import Cutter
from tests.vllm.support.servers import fetched

OUTCOMES = ("moved", "stayed", "resumed", "failed")
_OUTPUTS = 3  # The position in a record.


async def count_computed(url):
    """Return the number of tokens that an instance has found in no cache."""
    queries = await fetched(url, "prefix_cache_queries")
    return queries - await fetched(url, "prefix_cache_hits") - await fetched(url, "external_prefix_cache_hits")


def drop_instance_details(value):
    """Return a response without the fields that describe its instance or that instance's cache."""
    if isinstance(value, list):
        return [drop_instance_details(each) for each in value]
    if not isinstance(value, dict):
        return value
    dropped = ("system_fingerprint", "input_tokens_details", "kv_transfer_params")
    return {name: drop_instance_details(each) for name, each in value.items() if name not in dropped}


async def read_undisturbed(instance, case):
    async with contextlib.aclosing(Sdks(instance.url)) as sdks:
        return drop_instance_details(summarize(case[0], await sdks.read(*case)))


async def move(source, target, case, *, num_events=4, meanwhile=None):
    """Have ``source`` leave once a stream has ``num_events``, and ``meanwhile()`` has run. Return the outcome and the stream.

    A proxy delays the source's later events until the router has decided, so the result does not depend on the engines' speed.
    """
    leaving = Cutter(source.url, [num_events], "delay", has_plugin=True)
    staying = Cutter(target.url, has_plugin=True, is_leaving=True)  # The stream must not start there.
    async with (
        leaving.listening(1) as source_urls,
        staying.listening(1) as target_urls,
        cluster.serving([], decode=source_urls + target_urls, wait_ready=False, stall_timeout=300) as router,
        contextlib.aclosing(Sdks(router.url)) as sdks,
    ):

        def count_ready():
            return sum(each.is_ready for each in router.router.cluster.registry.records.values())

        async def list_outcomes():
            return [each for each in OUTCOMES if await count(router, each)]

        await eventually(lambda: count_ready() == 1, "the source is ready", 60)
        reading = asyncio.create_task(sdks.read(*case))
        await eventually(lambda: leaving.num_held or reading.done(), "the stream has started", 240)
        if meanwhile is not None:
            await meanwhile()
        staying.is_leaving = False
        leaving.is_leaving = True
        await eventually(list_outcomes, "the router has tried the move", 120)
        leaving.release.set()
        events = await reading
        [outcome] = await list_outcomes()
    return outcome, drop_instance_details(summarize(case[0], events))


async def send(instance, action, case, **fields):
    """Send a stream's request as a router does, and return its events with their records."""
    path, body = case
    headers = {"x-kvferry-trail": f"{action} {secrets.token_hex(8)}"}
    response = await instance.http.post(path, json={"stream": True, **body, **fields}, headers=headers)
    if not response.headers["content-type"].startswith("text/event-stream"):
        return [response.json()]
    return [json.loads(line[6:]) for line in response.text.splitlines() if line.startswith("data: {")]


async def record(instance, case):
    """Return the trail of a whole stream."""
    return [event["kvferry_trail"] for event in await send(instance, "record", case)]


def cut_after_first_output(trail):
    return trail[: next(end for end in range(len(trail) + 1) if list_outputs(trail[:end]))]


def list_outputs(trail):
    return [output for each in trail if len(each) > _OUTPUTS for output in each[_OUTPUTS]]


def list_tokens(trail):
    return [token for output in list_outputs(trail) for token in output[0]]


def list_computations(trail):
    return [output[-1] for output in list_outputs(trail) if isinstance(output[-1], dict)]


async def resume(instance, case, trail, **fields):
    """Return the difference for which an instance refuses a trail, or else all tokens of the stream."""
    lines = "".join(f"{json.dumps(each)}\n" for each in trail)
    events = await send(instance, "resume", case, kvferry_trail=lines, **fields)
    if events and (error := events[-1].get("error")):
        assert len(events) == 1, "a refusal precedes all new output"
        return error.get("kvferry_difference") or error["kvferry_withheld"]["difference"] or error
    return list_tokens([*trail, *(event["kvferry_trail"] for event in events)])
