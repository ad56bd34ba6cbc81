"""Router replicas that share a Redis and a fleet of fake vLLM instances."""

import asyncio
import shutil
from dataclasses import dataclass

import pytest
import redis.asyncio
from aiohttp import web

from kvferry.kvstore.redis_directory import RedisDirectory
from tests.fakes.cluster import serving
from tests.fakes.verify import ADMIN_KEY
from tests.router.audit.audited_fleet import AuditedVllm

needs_redis = pytest.mark.skipif(
    not shutil.which("redis-server"), reason="redis-server is not installed (apt-get install redis-server)"
)


@dataclass
class CountingVllm(AuditedVllm):
    """Reports ``num_saved`` cache hits, and gives its responses the ID in a request's ``user``."""

    num_saved: int = 0

    async def handle(self, request):
        response = await super().handle(request)
        if request.path != "/metrics":
            return response
        line = f'vllm:kvferry_prompt_tokens_total{{engine="0",source="engine"}} {self.num_saved}.0\n'
        return web.Response(text=response.text + line)

    def _complete(self, body):
        return {"id": body.get("user"), **super()._complete(body)}


class Replicas:
    def __init__(self, stack, server):
        self.stack = stack
        self.server = server
        self.routers = []
        self.fleet = None

    async def start(self, **options):
        directory = RedisDirectory(self.server.url)
        self.stack.push_async_callback(directory.close)
        running = serving([], wait_ready=False, listed_in=directory, admin_key=ADMIN_KEY, **options)
        self.routers.append(await self.stack.enter_async_context(running))
        return self.routers[-1]

    async def replace_all(self):
        """Roll the routers, with an empty Redis after the first has stopped."""
        await self.routers.pop(0).stop()
        async with redis.asyncio.from_url(self.server.url) as client:
            await client.flushall()
        for node in self.fleet.nodes.values():
            await self.routers[0].directory.announce(node, 600)
        for old in list(self.routers):
            await self.start()
            await old.stop()
            await old.router.close()
            self.routers.remove(old)

    async def agree(self, read, expected):
        """Wait until ``read`` returns ``expected`` for each router."""
        deadline = asyncio.get_running_loop().time() + 20
        while (seen := [await read(each) for each in self.routers]) != [expected] * len(self.routers):
            assert asyncio.get_running_loop().time() < deadline, f"expected {expected}, but the routers show {seen}"
            await asyncio.sleep(0.1)


async def call(router, method, **request):
    headers = {"authorization": f"Bearer {ADMIN_KEY}"}
    return (await router.http.post(f"/admin/api/{method}", json=request, headers=headers)).json()
