"""A router takes a request out of a fake vLLM's queue, and an idle instance serves it."""

import asyncio

import pytest
from aiohttp import web

from tests.fakes.agent_turns import PATHS, RESPONSES, build_turn
from tests.fakes.cluster import eventually
from tests.fakes.pools import fake_pool
from tests.fakes.streams import WORDS, StreamingEngine
from tests.fakes.vllm import format_metrics


class QueueingEngine(StreamingEngine):
    """Keeps a request waiting forever if no engine has ``seen`` its API yet. Another client's response then fills its batch."""

    num_waiting = 0

    async def handle(self, request):
        if request.path.startswith("/metrics"):
            self.steps += 1
            gauges = (
                f'vllm:num_requests_running{{engine="0"}} {self.num_waiting}\n'
                f'vllm:num_requests_waiting{{engine="0"}} {self.num_waiting}\n'
                f'vllm:num_requests_waiting_by_reason{{engine="0",reason="capacity"}} {self.num_waiting}\n'
            )
            return web.Response(text=format_metrics(self.steps, num_blocks=1024) + gauges)
        return await super().handle(request)

    async def _respond(self, request, body):
        servers = self.seen.setdefault(request.path, [])
        servers.append(self.url)
        if len(servers) == 1:
            if request.path == RESPONSES and body["stream"]:  # vLLM opens this stream before it queues the request.
                response = web.StreamResponse(headers={"content-type": "text/event-stream"})
                await response.prepare(request)
                await response.write(b'event: response.created\ndata: {"response":{"id":"resp_abandoned"}}\n\n')
            self.num_waiting += 1
            try:
                await asyncio.Future()
            finally:
                self.num_waiting -= 1
        return await super()._respond(request, body)


@pytest.mark.parametrize("streams", [True, False])
@pytest.mark.parametrize("path", PATHS)
async def test_waiting_request_is_aborted_and_served_by_the_idle_instance(monkeypatch, path, streams):
    monkeypatch.setattr("kvferry.router.scheduling.recalls.MIN_RECALL_SECONDS", 0.05)
    seen = {}
    async with fake_pool([QueueingEngine({}), QueueingEngine({})], [{"seen": seen}] * 2) as pool:
        await eventually(lambda: "-" not in pool.read_duties(), "both are in the pool")
        router = pool.routers[0].cluster
        response = await router.http.post(path, json=build_turn(path) | {"stream": streams})

        assert [response.text.count(word) for word in WORDS] == [1] * len(WORDS)
        assert "resp_abandoned" not in response.text
        assert sorted(seen[path]) == [each.url for each in pool.servers]
        await eventually(lambda: not any(each.num_waiting or pool.get_record(each).load for each in pool.servers), "all are idle")
        metrics = await router.metrics()
        assert "kvferry_recalls_total 1" in metrics
        assert "kvferry_request_retries_total{" not in metrics

        async def list_requests():
            return (await router.http.post("/admin/api/ListRequests", json={})).json().get("requests")

        await eventually(list_requests, "the request is recorded")
        [request] = await list_requests()
        explained = (await router.http.post("/admin/api/ExplainRequest", json={"requestId": request["id"]})).json()
        assert explained["request"]["routing"]["reason"].startswith(
            f"The request was recalled from the queue of {seen[path][0]} "
        )
