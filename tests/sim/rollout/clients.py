"""Sends a request through a router, and keeps what arrives."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

from msgspec.json import decode

from kvferry.errors import InternalError, KvferryError
from kvferry.router.backends.proxy.relay import _annotate_body, _annotate_events
from tests.sim.rollout import checks


async def run_client(world, history):
    planned = history.request
    previous = world.histories.get(planned.retry_of)
    if previous:
        await asyncio.wait([previous.task])
        if not previous.error:
            return
    await asyncio.sleep(planned.at)
    running = await world.wait_for_routers()
    # Routers recognize each other's fatal requests only through the directory.
    if previous and planned.fatal and (world.plan.directory_losses or not world.plan.is_discovered):
        if previous.router not in running:
            return
        running = [previous.router]
    elif previous:
        running = [each for each in running if each is not previous.router] or running
    ready = [each for each in running if each.cluster.registry.is_ready()]
    history.router = world.rng.choice(ready or running)
    history.sent_at = world.now()
    request = history.router.create_request(planned.name, _build_body(planned, world.plan.engine))
    request.run.permit.tenant = planned.tenant

    def forward(chunk):
        _read_events(world, history, chunk.partition(b"\r\n")[2].removesuffix(b"\r\n"))
        return True

    if world.rng.random() < 0.7:  # Otherwise no event bypasses the run, as with a client that speaks HTTP/1.0.
        request.forward = forward
    pause_seconds = planned.pause_seconds
    try:
        async with aclosing(request.run.pieces()) as pieces:
            async for piece in pieces:
                if not planned.streams:
                    _read_object(world, history, decode(_annotate_body(piece, request)))
                    history.answer.has_ended = True
                    continue
                _read_events(world, history, _annotate_events(piece, request))
                if pause_seconds:
                    await asyncio.sleep(pause_seconds)
                    pause_seconds = 0
    except KvferryError as error:
        history.error = error
    except asyncio.CancelledError:
        if not history.has_left:
            raise
    world.log(f"{planned.name} ends: {history.error or history.answer.usage} {history.answer.weights}")
    checks.check_request(world, history)


def _build_body(request, engine):
    content = [{"type": "text", "text": request.text}]
    if request.image:
        content.append({"type": "image_url", "image_url": {"url": request.image}})
    body = {
        "model": "lora" if request.uses_adapter else "m",
        "messages": [{"role": "user", "content": content}],
        "user": request.origin,
        "metadata": {"name": request.name},  # Links an engine's requests to the history, whatever the router does to their IDs.
        "rid": request.name if engine == "sglang" else None,
        "max_tokens": request.max_tokens,
        "temperature": request.temperature,
        "n": request.num_samples,
        "include_reasoning": request.includes_reasoning,
        "stream": request.streams,
        "stream_options": {"include_usage": True} if request.streams else None,
    }
    return {name: value for name, value in body.items() if value is not None}


def _read_events(world, history, events):
    for event in events.split(b"\n\n")[:-1]:
        if history.answer.has_ended or b"kvferry_" in event:
            world.report(f"wrong event: {history.request.name} gets {event}")
        elif event == b"data: [DONE]":
            history.answer.has_ended = history.error is None
        else:
            _read_object(world, history, decode(event.removeprefix(b"data: ")))


def _cannot_fail_over(history):
    """Return whether a stream's instance records no trail, and its text does not suffice to continue it."""
    request = history.request
    instance = history.list_owners()[-1].instance
    records_trail = instance.has_plugin and not instance.settings.drops_headers
    return not records_trail and (request.num_samples > 1 or not request.includes_reasoning)


def _read_object(world, history, body):
    answer = history.answer
    if "error" in body:
        if answer.ids and _cannot_fail_over(history):  # Its client gets the crash as from a plain server.
            history.error = InternalError(body["error"]["message"])
        else:
            world.report(f"wrong event: {history.request.name} gets the engine's {body}")
        return
    answer.ids.add((body["id"], body["created"]))
    if "kvferry" in body:
        answer.weights = body["kvferry"]["weights"]
    if usage := body.get("usage"):
        answer.usage = usage["prompt_tokens"], usage["completion_tokens"]
    for choice in body["choices"]:
        deltas = [choice["delta"]] if "delta" in choice else choice["message"].get("deltas", ())
        answer.deltas[choice["index"]] += [each for each in deltas if each.get("content") or each.get("reasoning")]
        if choice["finish_reason"]:
            answer.finish_reasons[choice["index"]].append(choice["finish_reason"])
