"""Fake SGLang servers over real HTTP, and a router over a pair of them."""

import asyncio
import contextlib
import json
import time

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from kvferry.common.protocol.hit_counts import TOTALS_PATH
from kvferry.common.protocol.trails import FEATURES_HEADER, Feature
from kvferry.config import Engine
from tests.fakes.cluster import eventually, serving


class FakeSglang:
    def __init__(self, mode, num_ranks=1):
        self.num_ranks = num_ranks
        self.mode = mode
        self.num_failures = 0
        self.bodies = []
        self.headers = {}
        self.result = {"text": mode}
        self.seconds = 0
        self.kv_tokens = 160
        self.cause = "link down"
        self.info = {}  # Overrides what all GET routes return.
        self.unready_features = None  # With these, /ready returns 503.
        self.totals = None  # What the plug-in has counted, if there is one.

    async def handle(self, request):
        if request.path == "/ready" and self.unready_features is not None:
            return web.Response(status=503, headers={FEATURES_HEADER: self.unready_features})
        if request.path in ("/ready", TOTALS_PATH) and self.totals is not None:
            return web.json_response(self.totals, headers={FEATURES_HEADER: Feature.TOTALS})
        if request.path == "/metrics":
            counts = (("device", 30), ("host", 10), ("storage", 16))
            cached = "".join(
                f'sglang:cached_tokens_total{{cache_source="{name}",model_name="tiny"}} {n}.0\n' for name, n in counts
            )
            return web.Response(text=f'# HELP\nsglang:prompt_tokens_total{{is_streaming="false"}} 100.0\n{cached}')
        if request.method == "GET":
            timed = {"total_prefill_busy_us": 22_000_000, "total_prefill_uncached_tokens": 44}
            load = {
                "timestamp": time.time(),
                "num_running_reqs": 0,
                "num_used_tokens": 40,
                "max_total_num_tokens": self.kv_tokens,
            }
            flags = {"mode": self.mode, "bootstrap_port": 9001, "transfer_backend": "kvferry"}
            info = {"page_size": 16, "weight_version": "1", "served_model_name": "tiny"}
            info["loads"] = [load | timed | {"dp_rank": rank} for rank in range(self.num_ranks)]
            info["launch_command"] = "--api-key secret"
            info["data"] = [{"id": "/checkpoints/step-1"}]
            return web.json_response(info | {f"disaggregation_{name}": value for name, value in flags.items()} | self.info)
        self.headers = request.headers
        self.bodies.append(body := await request.json())
        fails = len(self.bodies) <= self.num_failures
        result = {"error": {"message": f"KVTransferError: {self.cause}", "code": 500}} if fails else self.result
        await asyncio.sleep(self.seconds)
        if body.get("stream") and request.path in ("/v1/responses", "/v1/messages"):
            return await send_typed_events(request, result["error"]["message"] if fails else None)
        if body.get("stream"):
            return web.Response(text=f"data: {json.dumps(result)}\n\ndata: [DONE]\n\n", content_type="text/event-stream")
        if fails and request.path == "/v1/responses":
            return web.json_response({"error": {"message": f"500: {result['error']['message']}", "code": 400}}, status=400)
        return web.json_response(result, status=500 if fails else 200)


async def send_typed_events(request, failure):
    """Stream an empty response of the Responses or Messages API. Both open the stream before they report a ``failure``."""
    if request.path == "/v1/responses":
        error = {"code": "server_error", "message": failure}
        ending = {"response.failed": {"response": {"error": error}}} if failure else {"response.completed": {}}
        events = {"response.created": {}, "response.in_progress": {}, **ending}
    else:
        ending = {"error": {"error": {"type": "api_error", "message": failure}}} if failure else {}
        events = {"message_start": {"message": {"usage": {"input_tokens": 0}}}, **ending, "message_stop": {}}
    response = web.StreamResponse(headers={"content-type": "text/event-stream"})
    await response.prepare(request)
    with contextlib.suppress(ConnectionError):
        for name, fields in events.items():
            await response.write(f"event: {name}\ndata: {json.dumps({'type': name, **fields})}\n\n".encode())
            await asyncio.sleep(0.01)  # The router then reads each event separately.
    return response


@contextlib.asynccontextmanager
async def serve_pair(prefill_mode="prefill", num_ranks=(1, 1), prefill_info=None, info=None, **options):
    prefill, decode = map(FakeSglang, (prefill_mode, "decode"), num_ranks)
    decode.info |= info or {}
    prefill.info |= decode.info | (prefill_info or {})
    async with RawTestServer(prefill.handle) as first, RawTestServer(decode.handle) as second:
        urls = {"prefill": (f"http://127.0.0.1:{first.port}",), "decode": (f"http://127.0.0.1:{second.port}",)}
        async with serving([], wait_ready=False, engine=Engine.SGLANG, **urls, **options) as cluster:
            records = cluster.router.cluster.registry.records
            await eventually(lambda: sum(each.was_probed for each in records.values()) == 2, "both are probed", 60)
            yield cluster, prefill, decode
