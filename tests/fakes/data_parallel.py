"""A fake vLLM with data-parallel ranks, each with its own prefix cache."""

import itertools
import json
from collections import defaultdict
from dataclasses import dataclass, field

from aiohttp import web

from tests.fakes.vllm import FakeVllm


@dataclass
class DataParallelVllm(FakeVllm):
    """As under hybrid load balancing, metrics number the ranks from ``first_rank``, and requests from 0.

    Attributes:
        loads: The running requests that the metrics report for each rank.
        num_ranks: The ranks that take requests, if some were removed.
        served: The rank of each request.
    """

    loads: list = field(default_factory=lambda: [0] * 4)
    first_rank: int = 8
    num_ranks: int = 0
    endpoints: tuple = ()
    served: list = field(default_factory=list)
    _caches: dict = field(default_factory=lambda: defaultdict(list))
    _turns: itertools.count = field(default_factory=itertools.count)
    _rank_of: dict = field(default_factory=dict)

    async def handle(self, request):
        if request.path == "/kv_event_sources":
            sources = {str(rank): {"endpoint": each} for rank, each in enumerate(self.endpoints, self.first_rank)}
            return web.json_response(sources, dumps=lambda each: json.dumps(each, sort_keys=True))
        response = await super().handle(request)
        if request.path == "/metrics":
            for rank, load in enumerate(self.loads, self.first_rank):
                response.text += f'vllm:num_requests_running{{engine="{rank}",model_name="m"}} {load}.0\n'
        return response

    async def _generate(self, request):
        body = await request.json()
        num_ranks = self.num_ranks or len(self.loads)
        rank = int(request.headers.get("x-data-parallel-rank", next(self._turns) % num_ranks))
        if rank >= num_ranks:
            error = {"error": {"message": f"data_parallel_rank {rank} is out of range [0, {num_ranks}).", "code": 400}}
            if body.get("stream"):
                return web.Response(text=f"data: {json.dumps(error)}\n\ndata: [DONE]\n\n", content_type="text/event-stream")
            return web.json_response(error, status=400)
        if "x-request-id" in request.headers:
            self.served.append(rank)
        self._rank_of[json.dumps(body)] = rank
        return await super()._generate(request)

    def _complete(self, body):
        self._cache = self._caches[self._rank_of[json.dumps(body)]]
        return super()._complete(body)
