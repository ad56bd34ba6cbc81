"""Concurrent dispatch in simulated time: two routers, every API, and prefill instances that differ, lag, fail and move."""

import asyncio
import contextlib
import json
import math
from collections import Counter
from functools import partial
from random import Random

import pytest

from kvferry.common.protocol.trails import Feature
from kvferry.router.backends.proxy import attempt as proxy_attempt
from kvferry.router.backends.proxy import relay
from kvferry.router.backends.proxy.request import Call
from kvferry.router.backends.vllm import attempt
from kvferry.router.backends.vllm.overlap import Route
from kvferry.router.backends.vllm.request import SPLIT_PATHS, VllmRequest
from tests.sim import vllm_world

MESSAGES = "/v1/messages"
RESPONSES = "/v1/responses"
NUM_PROMPT_TOKENS = 100
NUM_REQUESTS = 40


def build_usage(body, num_cached):
    """``has_details`` stands for --enable-prompt-tokens-details, which the Responses API does not need."""
    if body["path"] == RESPONSES:
        return {"input_tokens": NUM_PROMPT_TOKENS, "input_tokens_details": {"cached_tokens": num_cached}}
    if not body["has_details"]:
        return {"input_tokens" if body["path"] == MESSAGES else "prompt_tokens": NUM_PROMPT_TOKENS}
    if body["path"] == MESSAGES:
        return {"input_tokens": NUM_PROMPT_TOKENS - num_cached, "cache_read_input_tokens": num_cached}
    return {"prompt_tokens": NUM_PROMPT_TOKENS, "prompt_tokens_details": {"cached_tokens": num_cached}}


def format_event(kind, **fields):
    head = f"event: {kind}\n" if kind else ""
    return f"{head}data: {json.dumps(fields, separators=(',', ':'))}\n\n".encode()


def build_response(body, text, num_cached):
    """Return the parts that vLLM sends at once, with the first token, and at the end."""
    usage = build_usage(body, num_cached)
    if not body["stream"]:
        return [], [], [json.dumps({"text": text, "stop_reason": "end_turn", "usage": usage}).encode()]
    if body["path"] == RESPONSES:
        opening = [format_event("response.created"), format_event("response.in_progress")]
        ending = [format_event("response.incomplete", response={"usage": usage})]
        return opening, [format_event("response.output_text.delta", text=text)], ending
    if body["path"] == MESSAGES:
        first = [format_event("message_start", message={"usage": usage}), format_event("content_block_delta", text=text)]
        return [], first, [format_event("message_delta", stop_reason="end_turn", usage=usage), format_event("message_stop")]
    ending = [format_event("", finish_reason="length"), format_event("", usage=usage), b"data: [DONE]\n\n"]
    return [], [format_event("", text=text)], ending


def parse_response(raw):
    events = []
    for event in raw.split(b"\n\n"):
        head, brace, rest = event.partition(b"{")
        fields = json.loads(brace + rest or "{}")
        fields.pop("kvferry", None)
        events.append((head, fields))
    return events


class Engine(vllm_world.Engine):
    """An instance whose KV can be read only at the address of the rank that has computed it. A request's body is its script."""

    def configure(self, rng, log, *, has_faults):
        first_rank = rng.choice((0, 4))
        self.dp_ranks = range(first_rank, first_rank + rng.choice((1, 2, 3)))
        self.unranked_path = RESPONSES if has_faults and rng.random() < 0.5 else None
        self.features = Feature.STATELESS
        self._rng = rng
        self._log = log

    def respond(self, headers, body):
        if body.get("kv_transfer_params", {}).get("do_remote_decode"):
            return 200, {}, self._prefill(headers, body)
        return 200, {}, self._decode(body)

    async def _prefill(self, headers, body):
        index = None if body["path"] == self.unranked_path else headers.get("x-data-parallel-rank")
        rank = self._rng.choice(self.dp_ranks) if index is None else self.dp_ranks[int(index)]
        name = body["kv_transfer_params"].get("transfer_id") or f"{self.name}-{next(self._transfers)}"
        self.started[name].set()
        await self.wait()
        self.steps += 1
        fault = self._log[body["prompt"]].pop("fault", None)
        if fault == "disconnect":
            raise vllm_world.create_disconnect(self.name)
        self.port += fault == "new address"
        place = {"remote_host": f"{self.name}-{rank // 2}", "remote_port": self.port, "remote_other_ranks": []}
        if self.dp_ranks != range(1):
            place["remote_dp_rank"] = rank
        self.kept[name] = place, body["prompt"]
        await self.wait(body["lag_seconds"])
        params = {"do_remote_prefill": True, "remote_request_id": name, "remote_prefill_cached_tokens": body["num_cached"]}
        yield json.dumps({"usage": build_usage(body, body["num_cached"]), "kv_transfer_params": params | place}).encode()

    async def _decode(self, body):
        params = body["kv_transfer_params"]
        name = params["remote_request_id"]
        notes = self._log[body["prompt"]]
        notes["is_concurrent"] = "transfer_id" in params
        for part in build_response(body, "", 0)[0]:
            yield part
        while name not in self.kept or not self.kept[name][0].items() <= params.items():
            await self.wait(0.1)
        _, first, ending = build_response(body, self.kept.pop(name)[1], params["remote_prefill_cached_tokens"])
        notes["token_at"] = asyncio.get_running_loop().time()
        for part in first:
            yield part
        await self.wait()
        self.steps += 1
        for part in ending:
            yield part


async def check_request(router, body, notes):
    now = router.clock.now()
    request = VllmRequest(body["prompt"], Call(body["path"], {}, body, 100), router.backend, now, math.inf, 120)
    annotate = relay._annotate_events if body["stream"] else relay._annotate_body
    may_wait = not body["stream"] or (body["path"] == MESSAGES and body["has_details"])
    received = b""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(15), contextlib.aclosing(request.run.pieces()) as pieces:
            async for piece in pieces:
                received += annotate(piece, request)
                if b'"text"' in piece:
                    delay = asyncio.get_running_loop().time() - notes["token_at"]
                    assert may_wait or delay < 0.01, "the first token has waited"
    expected = b"".join(map(b"".join, build_response(body, body["prompt"], body["num_cached"])))
    assert parse_response(received) == parse_response(expected), "not one engine's response"
    return request.run.attempts


def count_sequential(routers):
    counts = Counter()
    for router in routers:
        [family] = router.cluster.metrics.counter("sequential_dispatches").collect()
        counts.update({each.labels["why"]: each.value for each in family.samples if each.name.endswith("_total")})
    return counts


async def check_dispatch(seed, world):
    rng = Random(seed)
    has_faults = seed % 2 == 1
    log = {}
    for engine in world.engines.values():
        engine.configure(rng, log, has_faults=has_faults)
    other = vllm_world.World()
    other.engines = world.engines
    other.kept = world.kept
    routers = world, other
    for router in routers:  # The hand-off reports never arrive.
        router.backend.fetch_report = lambda *_: asyncio.get_running_loop().create_future()
    await asyncio.sleep(35)  # Both routers read the ranks from the metrics.

    async def send(number):
        body = {"model": "m", "prompt": f"prompt {number}", "path": rng.choice(SPLIT_PATHS), "stream": rng.random() < 0.7}
        body |= {"has_details": rng.random() < 0.5, "num_cached": rng.randrange(90), "lag_seconds": rng.choice((0, 0, 0.2, 2))}
        log[body["prompt"]] = {"fault": rng.choice(("disconnect", "new address", *[None] * 12)) if has_faults else None}
        await asyncio.sleep(rng.uniform(0, 60))
        return await check_request(rng.choice(routers), body, log[body["prompt"]])

    attempts = await asyncio.gather(*map(send, range(NUM_REQUESTS)))
    other.watching.cancel()
    causes = count_sequential(routers)
    assert causes.total() == sum(not notes["is_concurrent"] for notes in log.values())
    if not has_faults:
        assert (set(attempts), set(causes)) == ({1}, {"new_engine"}), "needlessly sequential"
        assert causes.total() <= NUM_REQUESTS / 2


@pytest.mark.parametrize("seed", range(8))
def test_concurrent_dispatch_gives_the_response_of_a_single_engine_on_every_api_without_delay(seed):
    vllm_world.simulate(partial(check_dispatch, seed), engine=Engine)


PLANTED = {
    "usage does not wait": (attempt, "has_cache_counts", lambda _: False, "not one engine's"),
    "all usage waits": (attempt, "has_cache_counts", lambda output: b'"usage"' in output, "has waited"),
    "the report delays message_start": (proxy_attempt, "ends_generation", lambda _, output: b'"usage"' in output, "has waited"),
    "the opening is sent at once": (proxy_attempt, "split_opening", lambda events: (b"", events), "not one engine's"),
    "the rank is not predicted": (attempt.VllmAttempt, "_find_route", lambda _: Route(), "needlessly"),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", PLANTED)
def test_the_simulation_finds_a_planted_bug(name, monkeypatch):
    *patch, violation = PLANTED[name]
    monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError, match=violation):  # noqa: PT012
        for seed in range(8):
            vllm_world.simulate(partial(check_dispatch, seed), engine=Engine)
