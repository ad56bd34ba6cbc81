"""The API servers of many mock vLLM instances, on one port under the paths ``/0``, ``/1`` and so on."""

from __future__ import annotations

import asyncio
from array import array
from collections import Counter
from itertools import count

import msgspec
import numpy as np
from aiohttp import web
from aiohttp.typedefs import Handler

from kvferry.bench.router.engine import TOKEN, VOCAB_SIZE, encode_tokens, get_models
from kvferry.bench.router.workload import BLOCK_TOKENS, MODEL
from kvferry.common.protocol import cache_runs
from kvferry.common.protocol.features import PATHS, FeatureOff, FeatureReport, OptionalFeature
from kvferry.common.protocol.trails import ACTION_HEADER, FEATURES_HEADER, FIELD, Action, Feature
from kvferry.router.fleet.features import PROBE_HEADERS
from tests.fakes.cache_feed import MockFeed

PROMPT_TOKENS = 100_000

_TURN_TOKENS = 2048
_TURN_SECONDS = 1.0
# The router keeps each instance's cache apart, so it does not gain from their being equal.
_INSTANCES_PER_FEED = 16
_LABELS = f'engine="0",model_name="{MODEL}"'


class MockEngines:
    """Each instance caches ``cache_tokens``, and replaces a turn's tokens every second. Its streams stay open.

    Attributes:
        num_calls: The requests so far, by route.
    """

    def __init__(self, num_instances: int, cache_tokens: int) -> None:
        self.num_calls = Counter[str]()
        self._random = np.random.default_rng(0)
        self._num_blocks = cache_tokens // BLOCK_TOKENS
        self._feeds = [MockFeed(BLOCK_TOKENS) for _ in range(0, num_instances, _INSTANCES_PER_FEED)]
        for feed in self._feeds:
            for start in range(0, cache_tokens, PROMPT_TOKENS):
                feed.store(self._draw_tokens(min(PROMPT_TOKENS, cache_tokens - start)))
        self._tokenized = encode_tokens(self._draw_tokens(PROMPT_TOKENS).tolist())
        self._histograms = _format_histograms()
        self._scrapes = count(1)
        self.application = web.Application(middlewares=[self._count])
        self.application.add_routes(
            [
                web.get("/{index}/health", self._get_health),
                web.get("/{index}/v1/models", get_models),
                web.get("/{index}/metrics", self._get_metrics),
                web.get("/{index}/metrics/", self._get_metrics),
                web.get("/{index}" + PATHS[0], self._get_features),
                web.get("/{index}" + cache_runs.PATH, self._get_feed),
                web.post("/{index}/tokenize", self._tokenize),
                web.post("/{index}/v1/chat/completions", self._complete),
            ]
        )

    async def change_caches(self) -> None:
        """Run until cancelled."""
        turns: dict[MockFeed, array[int]] = {}
        while True:
            for feed in self._feeds:
                if feed in turns:
                    feed.evict(turns[feed])
                turns[feed] = self._draw_tokens(_TURN_TOKENS)
                feed.store(turns[feed])
                await asyncio.sleep(_TURN_SECONDS / len(self._feeds))

    def _draw_tokens(self, num_tokens: int) -> array[int]:
        return array("q", self._random.integers(VOCAB_SIZE, size=num_tokens).tobytes())

    @web.middleware
    async def _count(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        self.num_calls[request.path.split("/", 2)[2]] += 1
        return await handler(request)

    async def _get_health(self, _: web.Request) -> web.Response:
        return web.Response(headers={FEATURES_HEADER: f"{Feature.RESUME},{Feature.RUNS}"})

    async def _get_features(self, _: web.Request) -> web.Response:
        report = FeatureReport([FeatureOff(OptionalFeature.AUDITS, "no audit key is set", expected=True)], list(PROBE_HEADERS))
        return web.Response(body=msgspec.json.encode(report), headers=PROBE_HEADERS)

    async def _get_feed(self, request: web.Request) -> web.StreamResponse:
        return await self._feeds[int(request.match_info["index"]) % len(self._feeds)].handle(request)

    async def _get_metrics(self, request: web.Request) -> web.Response:
        """Every other pair has several API servers, with which vLLM cannot select metrics by name."""
        if not request.query_string:
            return web.Response(text=self._format_counters() + self._histograms)
        return web.Response(text="" if int(request.match_info["index"]) & 2 else self._format_counters())

    def _format_counters(self) -> str:
        total = 1000 * next(self._scrapes)
        families = {
            "cache_config_info": {f',block_size="{BLOCK_TOKENS}",num_gpu_blocks="{self._num_blocks * 11 // 10}"': 1},
            "kv_cache_usage_perc": {"": 0},
            "num_requests_running": {"": 0},
            "num_requests_waiting": {"": 0},
            "prompt_tokens_total": {"": total},
            "generation_tokens_total": {"": total},
            "request_success_total": {f',finished_reason="{reason}"': 0 for reason in ("stop", "length", "abort", "error")},
            "kvferry_prompt_tokens_total": {f',source="{source}"': total for source in ("engine", "memory", "disk", "computed")},
            "kvferry_first_tokens_total": {',outcome="prefill"': total},
            "kvferry_received_prompts_total": {"": total},
            "kvferry_lost_prompts_total": {"": 0},
            "kvferry_timed_prefill_tokens_total": {"": total},
            "kvferry_timed_prefill_seconds_total": {"": total // 1000},
        }
        lines = []
        for name, samples in families.items():
            lines.append(f"# TYPE vllm:{name} {'counter' if name.endswith('_total') else 'gauge'}\n")
            lines += [f"vllm:{name}{{{_LABELS}{labels}}} {value}.0\n" for labels, value in samples.items()]
        return "".join(lines)

    async def _tokenize(self, request: web.Request) -> web.Response:
        await request.read()
        return web.json_response(body=self._tokenized)

    async def _complete(self, request: web.Request) -> web.StreamResponse:
        if not msgspec.json.decode(await request.read()).get("stream"):
            choice = {"index": 0, "message": {"role": "assistant", "content": TOKEN}, "finish_reason": "length"}
            params = {"do_remote_prefill": True, "remote_block_ids": [[0]], "remote_engine_id": "0", "remote_request_id": "0"}
            usage = {"prompt_tokens": PROMPT_TOKENS, "completion_tokens": 1}
            return web.json_response({"id": "chatcmpl-0", "choices": [choice], "usage": usage, "kv_transfer_params": params})
        response = web.StreamResponse(headers={"content-type": "text/event-stream", ACTION_HEADER: Action.RECORD})
        await response.prepare(request)
        choices = [{"index": 0, "delta": {"content": TOKEN}, "finish_reason": None}]
        event = {"id": "chatcmpl-0", "choices": choices, FIELD: [0, PROMPT_TOKENS, 1, [[[1]]]]}
        await response.write(b"data: %b\n\n" % msgspec.json.encode(event))
        await asyncio.Event().wait()
        return response


def _format_histograms() -> str:
    """Return about 50 KB of buckets, which make up most of a real page."""
    lines = []
    for number in range(24):
        lines.append(f"# TYPE vllm:request_phase_{number}_seconds histogram\n")
        lines += [f'vllm:request_phase_{number}_seconds_bucket{{{_LABELS},le="{bound}.0"}} 1000.0\n' for bound in range(24)]
    return "".join(lines)
