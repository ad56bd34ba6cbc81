"""Starts real vLLM instances of role ``both`` with slowed steps, and routers that find them in Redis."""

import contextlib
import re
from dataclasses import dataclass

import httpx

from tests.fakes.cluster import eventually
from tests.fakes.vllm import free_port, router_process
from tests.support.daemons import Daemon
from tests.support.redis_server import RedisServer
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.deployment import Instance
from tests.vllm.support.engines import POOL_BYTES
from tests.vllm.support.servers import minimal_config, ready, serving
from tests.vllm.support.verifying import wait_until_listed

NUM_SLOTS = 12
_FLAGS = (
    "--worker-extension-cls=tests.vllm.support.plugins.fault_extension.FaultExtension",
    "--no-async-scheduling",  # Unlike a GPU's kernels, the next step's sleep would hold back this step's output.
    f"--max-num-seqs={NUM_SLOTS}",
    "--num-gpu-blocks-override=1024",  # The batch size is then the only limit.
)


@dataclass
class Routers:
    """The HTTP clients of routers that serve the same instances."""

    clients: list[httpx.AsyncClient]

    async def read_splits(self):
        """Return each router's response to ``GetSplits``."""
        responses = [await each.post("/admin/api/GetSplits", json={}) for each in self.clients]
        return [each.raise_for_status().json() for each in responses]

    async def count_moves(self):
        pattern = r'kvferry_duty_moves_total\{outcome="moved"\} (\d+)'
        metrics = "".join([(await each.get("/metrics")).text for each in self.clients])
        return sum(map(int, re.findall(pattern, metrics)))


@dataclass
class Pool:
    instances: list[Instance]
    directory: str

    async def slow(self, step_seconds, token_seconds):
        for instance in self.instances:
            await instance.rpc("set_faults", step_seconds=step_seconds, token_seconds=token_seconds)

    async def count_received(self):
        """Return the number of hand-offs whose KV has arrived, including those of moves."""
        return int(sum([await each.read_counter("kvferry_received_prompts") for each in self.instances]))

    @contextlib.asynccontextmanager
    async def routing(self, num_routers, *, num_prefill=0):
        """Yield routers on default flags. With ``num_prefill``, that many instances only prefill, and the others only decode."""
        urls = [each.url for each in self.instances] if num_prefill else []
        async with contextlib.AsyncExitStack() as stack:
            clients = []
            for _ in range(num_routers):
                router = router_process(urls[:num_prefill], urls[num_prefill:], extra=[f"--directory={self.directory}"])
                clients.append(await stack.enter_async_context(router))
            for client in clients:
                await wait_until_listed(client.base_url, len(self.instances), has_stores=False)
            routers = Routers(clients)
            expected = [num_prefill, len(urls) - num_prefill, len(self.instances) - len(urls)]

            async def have_roles():
                pools = [pool for each in await routers.read_splits() for pool in each["splits"]]
                return [[each["numPrefill"], each["numDecode"], each["numBoth"]] for each in pools] == [expected] * num_routers

            await eventually(have_roles, "each router has one pool of all instances", 120)
            yield routers


@contextlib.asynccontextmanager
async def start_pool(folder, num_instances, python):
    model = tiny_llama(folder / "model", head_dim=32)
    async with contextlib.AsyncExitStack() as stack:
        redis = RedisServer(folder)
        stack.callback(redis.kill)
        directory = redis.url
        instances = []
        for number in range(num_instances):
            name = f"both{number}"
            port = free_port()
            # vLLM's environment has no client for Redis, so it cannot start these sidecars itself.
            sidecar = Daemon(name, folder, directory, "--role=both", f"--engine-url={port}", pool_bytes=POOL_BYTES)
            stack.push_async_callback(sidecar.close)
            log = folder / f"{name}.serve.log"
            server = serving(model, log, minimal_config(sidecar), *_FLAGS, port=port, python=python)
            url = await stack.enter_async_context(server)
            http = httpx.AsyncClient(base_url=url, timeout=600, trust_env=False, limits=httpx.Limits(max_keepalive_connections=0))
            instances.append(Instance(await stack.enter_async_context(http), log, sidecar))
        await ready([each.url for each in instances])
        yield Pool(instances, directory)
