"""Decode instances with kvferry, with NIXL and with both, under a scheduler of ``step_recorder``."""

import contextlib
import json
import os
import re
from typing import NamedTuple
from unittest import mock

import httpx

from tests.vllm.support.deployment import Instance
from tests.vllm.support.servers import managed_config, ready, serving

_RECORDER = "tests.vllm.support.plugins.step_recorder"
_UCX = {"UCX_NET_DEVICES": "lo", "UCX_MM_ERROR_HANDLING": "y"}


class Route(NamedTuple):
    prefill: Instance
    decode: Instance

    async def generate(self, prompt, num_tokens):
        params = await self.prefill.prefill(prompt)
        [tokens] = await self.decode.generate([prompt], max_tokens=num_tokens, kv_transfer_params=params)
        return tokens

    def read_records(self):
        return [json.loads(text) for text in re.findall(r"recorded:(.*)\n", self.decode.log.read_text())]


def _configure(setup, role):
    nixl = {"kv_connector": "NixlConnector", "kv_role": role, "kv_buffer_device": "cpu"}
    nixl["kv_connector_extra_config"] = {"num_threads": 0}
    if setup == "kvferry":  # With reshard, the cache is staged as on a GPU.
        config = managed_config(role, pool_bytes="128MiB")
        config["kv_connector_extra_config"] |= {"reshard": True, "staging_bytes": "64MiB"}
        return config
    if setup in ("nixl", "nixl-control"):
        return nixl
    children = [nixl, managed_config(role, store_bytes="16MiB")]
    return {"kv_connector": "MultiConnector", "kv_role": role, "kv_connector_extra_config": {"connectors": children}}


@contextlib.asynccontextmanager
async def start_routes(model, folder, scheduler, setups):
    """Yield a route for each of ``setups``, out of "kvferry", "nixl", its copy "nixl-control", and "both"."""
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(mock.patch.dict(os.environ, _UCX))

        async def start(setup, role, *flags):
            log = folder / f"{setup}-{role}.log"
            flags = (f"--worker-extension-cls={_RECORDER}.TunedNixl", *flags)
            url = await stack.enter_async_context(serving(model, log, _configure(setup, role), *flags, forks=True))
            limits = httpx.Limits(max_keepalive_connections=0)  # vLLM may close an idle connection just as it is reused.
            http = httpx.AsyncClient(base_url=url, timeout=600, limits=limits, trust_env=False)
            return Instance(await stack.enter_async_context(http), log)

        prefills = {setup: await start(setup, "kv_producer") for setup in ("kvferry", "nixl")}
        flags = f"--scheduler-cls={_RECORDER}.{scheduler}", "--async-scheduling"
        routes = {each: Route(prefills.get(each, prefills["nixl"]), await start(each, "kv_consumer", *flags)) for each in setups}
        await ready([instance.url for route in routes.values() for instance in route])
        yield routes
