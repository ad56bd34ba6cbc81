"""Starts paced vLLM instances by the README's recipe, and puts a new router or nginx's ``least_conn`` in front of them."""

import asyncio
import contextlib
import json
import os

import httpx

from kvferry.common.protocol.engine_report import REPORT_HEADER, parse_engine_report
from tests.fakes.vllm import free_port, router_process
from tests.support.nginx import run_nginx
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.deployment import Instance
from tests.vllm.support.engines import ENVIRONMENT, preload_vllm
from tests.vllm.support.fleet import make_adapter
from tests.vllm.support.readme import read_handoff_recipe, read_router_flags
from tests.vllm.support.servers import ready, serving
from tests.vllm.support.verifying import wait_until_listed

NUM_SLOTS = 12
STEP_SECONDS = 0.15
TOKEN_SECONDS = 0.0015
_FLAGS = (
    "--worker-extension-cls=tests.vllm.support.plugins.pace_extension.PaceExtension",
    "--no-async-scheduling",  # Unlike a GPU's kernels, the next step's sleep would hold back this step's output.
    f"--max-num-seqs={NUM_SLOTS}",
    "--num-gpu-blocks-override=1024",  # The batch size is then the only limit.
)
_NGINX = """events { worker_connections 4096; }
http {
    upstream engines { least_conn; server 127.0.0.1:8000; OTHERS }
    server {
        listen 443;
        location / { proxy_pass http://engines; proxy_http_version 1.1; proxy_buffering off; proxy_read_timeout 600; }
    }
}"""


def _connect(url):
    return httpx.AsyncClient(base_url=url, timeout=600, trust_env=False, limits=httpx.Limits(max_keepalive_connections=0))


async def set_pace(instance, slowdown=1, first_step_seconds=0):
    pace = {"step_seconds": slowdown * STEP_SECONDS, "token_seconds": slowdown * TOKEN_SECONDS}
    await instance.rpc("set_pace", first_step_seconds=first_step_seconds, **pace)


async def read_report(instance):
    response = await instance.http.get("/health", headers={REPORT_HEADER: "1"})
    return parse_engine_report(response.content)


class PacedPool:
    """Has one instance for each item of ``flags`` at most. Each has a lower address than those before it."""

    def __init__(self, folder, python, flags, adapters=(), *, model=None, launcher="forking", has_store=False):
        self.instances = []
        self._folder = folder
        self._python = python
        self._module = f"tests.vllm.support.launchers.{launcher}"
        self._has_store = has_store
        self._model = model or tiny_llama(folder / "model", head_dim=32, num_hidden_layers=1)
        self._directory = f"127.0.0.1:{free_port()}"
        self._ports = sorted((free_port() for _ in flags), reverse=True)
        self._stacks = []
        for seed, name in enumerate(adapters):
            make_adapter(self._model, folder / name, seed)
        modules = [f"{name}={folder / name}" for name in adapters]
        lora = ["--enable-lora", f"--max-cpu-loras={len(modules)}", "--lora-modules", *modules] if modules else []
        self._flags = [(*_FLAGS, *lora, *each.split()) for each in flags]

    async def aclose(self):
        await self.resize(0)

    async def resize(self, num_instances, *flags):
        """Stop the last instances or start more with extra ``flags``, and give all the usual pace."""
        await asyncio.gather(*(each.aclose() for each in self._stacks[num_instances:]))
        del self._stacks[num_instances:]
        del self.instances[num_instances:]
        for number in range(len(self.instances), num_instances):
            await self._start(number, flags)
        await ready([each.url for each in self.instances])
        for instance in self.instances:
            await set_pace(instance)

    async def read_counters(self, name):
        return [int(await each.read_counter(name)) for each in self.instances]

    @contextlib.asynccontextmanager
    async def routing(self):
        """Yield a client of a new router with the README's flags."""
        await self._reset()
        async with router_process([], [], extra=read_router_flags(self._directory)) as router:
            await self.wait_until_listed(router)
            async with _connect(router.base_url) as http:
                yield http

    @contextlib.asynccontextmanager
    async def balancing(self):
        """Yield a client of a new nginx."""
        await self._reset()
        first, *others = (each.url for each in self.instances)
        config = _NGINX.replace("OTHERS", " ".join(f"server {url.removeprefix('http://')};" for url in others))
        (self._folder / "nginx/pid").unlink(missing_ok=True)
        with run_nginx(config, first, self._folder / "nginx") as url:
            async with _connect(url) as http:
                yield http

    async def wait_until_listed(self, router):
        await wait_until_listed(router.base_url, len(self.instances), has_stores=self._has_store)

    async def run_bench_serve(self, http, *flags):
        """Run ``vllm bench serve`` on random prompts, and return its results."""
        result = self._folder / "bench.json"
        log = self._folder / "bench.log"
        command = preload_vllm(self._python), "-m", "vllm.entrypoints.cli.main", "bench", "serve"
        flags += f"--base-url={str(http.base_url).rstrip('/')}", f"--model={self._model}", "--served-model-name=tiny"
        flags += "--dataset-name=random", "--ignore-eos", "--disable-tqdm", "--save-result", f"--result-filename={result}"
        with log.open("wb") as output:
            client = await asyncio.create_subprocess_exec(
                *command, *flags, stdout=output, stderr=output, env=os.environ | ENVIRONMENT
            )
        assert await client.wait() == 0, log.read_text()
        results = json.loads(result.read_text())
        assert not results["failed"], log.read_text()
        return results

    async def _reset(self):
        for instance in self.instances:
            await instance.reset_prefix_cache()
            await set_pace(instance)

    async def _start(self, number, flags):
        stack = contextlib.AsyncExitStack()
        self._stacks.append(stack)
        log = self._folder / f"both{number}.log"
        recipe = read_handoff_recipe(self._directory, "kv_both", has_store=self._has_store)
        options = {"port": self._ports[number], "python": self._python, "module": self._module}
        server = serving(self._model, log, recipe, *self._flags[number], *flags, **options)
        url = await stack.enter_async_context(server)
        self.instances.append(Instance(await stack.enter_async_context(_connect(url)), log))
