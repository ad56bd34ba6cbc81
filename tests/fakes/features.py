"""A fake vLLM that reports its features through the real route, behind a proxy that can be misconfigured."""

import json
from dataclasses import dataclass
from types import SimpleNamespace
from unittest import mock

from aiohttp import web

from kvferry.common.protocol.features import PATHS
from kvferry.common.protocol.trails import FEATURES_HEADER
from kvferry.workers.features import route
from tests.fakes.vllm import FakeVllm


@dataclass
class ReportingVllm(FakeVllm):
    """A server with the plug-in.

    Attributes:
        off: Its report. None leaves the route out, and a number is the status with which the route fails.
        announced: The features in its health checks.
        owner: The ``owned_by`` of its model.
        metrics: Further lines for /metrics.
        drops: The proxy removes kvferry's headers from "requests", from "responses", or from both.
    """

    off: object = ()
    announced: str = "resume, samples"
    owner: str = "vllm"
    metrics: str = ""
    drops: tuple[str, ...] = ()
    num_polls: int = 0

    async def handle(self, request):
        response = await super().handle(request)
        if response.status != 200:
            return response
        if request.path in PATHS:
            return await self._report(request)
        if request.path == "/health" and self.announced and "responses" not in self.drops:
            response.headers[FEATURES_HEADER] = self.announced
        elif request.path == "/v1/models":
            response.text = json.dumps({"data": [{"id": "m", "owned_by": self.owner}]})
        elif request.path == "/metrics":
            response.text += self.metrics
        return response

    async def _report(self, request):
        self.num_polls += 1
        if self.off is None or isinstance(self.off, int):
            return web.Response(status=self.off or 404)
        scope = {"headers": [(name.lower(), value) for name, value in request.raw_headers if "requests" not in self.drops]}
        messages = []  # Mock objects take too long to create for each poll.

        async def send(message):
            messages.append(message)

        with mock.patch.object(route, "open_journal", lambda: SimpleNamespace(list_off=lambda: list(self.off))):  # noqa: PT008
            await route.ReportEndpoint()(scope, None, send)
        start, end = messages
        headers = {name.decode(): value.decode() for name, value in start["headers"] if "responses" not in self.drops}
        return web.Response(body=end["body"], headers=headers)
