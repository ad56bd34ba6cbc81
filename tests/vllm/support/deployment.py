"""Starts ``vllm serve`` instances with sidecars and stores, behind a router that discovers them."""

import asyncio
import contextlib
import string

import httpx

from tests.fakes.vllm import free_port, router_process
from tests.support import healthy_fleets
from tests.support.daemons import Daemon, eventually
from tests.vllm.support.engines import POOL_BYTES
from tests.vllm.support.fleet import Server, expected_tokens, make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import minimal_config, ready, serving
from tests.vllm.support.verifying import verify_fleet

LENGTHS = (2, 32, 33, 128, 129, 200, 300)
AS_ON_GPU = {
    "kv_connector": "ConnectorAsOnGpu",
    "kv_connector_module_path": "tests.vllm.support.plugins.as_on_gpu",
    "kv_load_failure_policy": "recompute",
}


class Instance(Server):
    @property
    def url(self):
        return str(self.http.base_url).rstrip("/")

    async def read_metric(self, name):
        """Return a metric summed over the data-parallel engines."""
        lines = (await self.http.get("/metrics")).text.splitlines()
        return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith(f"vllm:{name}{{"))

    async def read_counter(self, name):
        return await self.read_metric(f"{name}_total")

    async def wait_until_free(self):
        async def is_free():
            return not await self.read_metric("kv_cache_usage_perc")

        await eventually(is_free, "all blocks are released", 50)
        assert "no decode instance requested" not in self.log.read_text()


class Deployment:
    def __init__(self, folder, stack):
        self.folder = folder
        self.stack = stack
        self.target = f"unix:{folder}/directory.sock"
        self.connector = {}
        self.settings = {}
        self._running = {}  # by log

    async def start(self, name, model, flags, python=PYTHON):
        """Start a vLLM with its sidecar, which announces it if ``name`` is a role, with or without a number."""
        port = free_port()
        role = name.rstrip(string.digits)
        if healthy_fleets.IS_ON and name in ("first", "second"):  # The router must know their stores.
            role = "both"
        announced = (f"--role={role}", f"--engine-url={port}") if role in ("prefill", "decode", "both") else ()
        sidecar = Daemon(
            name, self.folder, self.target, "--verify=full", "--store-bytes=16MiB", *announced, pool_bytes=POOL_BYTES
        )
        self.stack.push_async_callback(sidecar.close)
        return await self._serve(sidecar, self.folder / f"{name}.serve.log", model, flags, port, python)

    async def stop(self, instance):
        """Stop a vLLM, but not its sidecar."""
        await self._running.pop(instance.log).aclose()

    async def restart(self, instance, model, flags):
        """Replace a vLLM that is not announced, and wait for the new one."""
        await self.stop(instance)
        restarted = await self._serve(instance.sidecar, instance.log, model, flags, free_port(), PYTHON)
        await ready([restarted.url])
        return restarted

    async def _serve(self, sidecar, log, model, flags, port, python):
        stack = self._running[log] = await self.stack.enter_async_context(contextlib.AsyncExitStack())
        flags = ("--worker-extension-cls=tests.vllm.support.plugins.parallel_extension.Extension", *flags.split())
        transfer = minimal_config(sidecar) | self.connector
        transfer["kv_connector_extra_config"] |= self.settings
        url = await stack.enter_async_context(serving(model, log, transfer, *flags, port=port, python=python))
        http = httpx.AsyncClient(base_url=url, timeout=120, trust_env=False, limits=httpx.Limits(max_keepalive_connections=0))
        return Instance(await stack.enter_async_context(http), log, sidecar)

    async def start_pair(self, model, prefill_flags, decode_flags, prefill_python=PYTHON):
        pair = await self.start("prefill", model, prefill_flags, prefill_python), await self.start("decode", model, decode_flags)
        await ready([instance.url for instance in pair])
        has_stores = "--no-enable-prefix-caching" not in prefill_flags + decode_flags
        await verify_fleet([pair[0].url], [pair[1].url], directory=self.target, has_stores=has_stores)
        return pair

    async def start_router(self, decode, *flags):
        """Start a router and wait until it uses both instances."""
        extra = [f"--directory-listen={self.target}", *flags]
        router = Server(await self.stack.enter_async_context(router_process([], [], extra=extra)))
        await wait_for_handoffs(router, decode)
        assert (await router.http.get("/ready")).json()["why"] is None
        return router


async def wait_for_handoffs(router, decode):
    before = await decode.read_counter("kvferry_received_prompts")

    async def hands_off():
        await router.complete([1, 2, 3])
        return await decode.read_counter("kvferry_received_prompts") > before

    await eventually(hands_off, "a hand-off", 30)


def make_cases(model, seed):
    """Return prompts and transformers' output for them. The last prompt extends another, for a partial prefix cache hit."""
    prompts = [make_prompts(f"{seed} {length}", 1, length)[0] for length in LENGTHS]
    prompts.append(prompts[-1] + prompts[2])
    return prompts, [expected_tokens(model, [prompt])[0] for prompt in prompts]


async def hand_off(source, target, prompt, **fields):
    [tokens] = await target.generate([prompt], kv_transfer_params=await source.prefill(prompt), **fields)
    return tokens


async def check_both_directions(deployment, model, prefill, decode):
    router = await deployment.start_router(decode)
    prompts, expected = make_cases(model, "forward")
    async with decode.counts(received=len(prompts), lost=0):
        assert await router.generate(prompts) == expected
    assert await router.generate([[7]]) == expected_tokens(model, [[7]])
    prompts, expected = make_cases(model, "backward")
    async with prefill.counts(received=len(prompts) - 1, lost=0):
        assert await asyncio.gather(*(hand_off(decode, prefill, prompt) for prompt in prompts[:-1])) == expected[:-1]
    await asyncio.gather(prefill.wait_until_free(), decode.wait_until_free())


async def start(deployment, name, model, transfer, *flags):
    log = deployment.folder / f"{name}.log"
    stack = deployment.stack
    url = await stack.enter_async_context(serving(model, log, transfer, *flags))
    return Instance(await stack.enter_async_context(httpx.AsyncClient(base_url=url, timeout=120, trust_env=False)), log)


@contextlib.asynccontextmanager
async def hits(instance, num_tokens):
    """Assert how many prompt tokens come from the store."""
    before = await instance.read_counter("external_prefix_cache_hits")
    async with instance.counts(lost=0):
        yield
    assert await instance.read_counter("external_prefix_cache_hits") - before == num_tokens
