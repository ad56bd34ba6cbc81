"""Three real vLLM instances with the README's lines keep their stores through a rolling restart."""

import asyncio
import contextlib
import os
import signal
import time
from functools import partial

import httpx
import pytest

from tests.fakes.vllm import free_port, router_process
from tests.support.daemons import eventually
from tests.support.process_table import read_command
from tests.support.rolling_restarts import check_rolling_restart
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.readme import read_handoff_recipe, read_router_flags
from tests.vllm.support.servers import get_pid, ready, serving
from tests.vllm.support.verifying import wait_until_listed

pytestmark = [pytest.mark.timeout(1500), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

NUM_INSTANCES = 3


def complete(url, tokens):
    body = {"model": "tiny", "prompt": tokens, "max_tokens": 8, "ignore_eos": True, "temperature": 0, "return_token_ids": True}
    response = httpx.post(f"{url}/v1/completions", json=body, timeout=180, trust_env=False).raise_for_status().json()
    details = response["usage"]["prompt_tokens_details"] or {}
    return response["choices"][0]["token_ids"], details.get("cached_tokens", 0)


async def test_rolling_restart_by_sigterm_keeps_the_cached_tokens(tmp_path):
    model = tiny_llama(tmp_path / "tiny", head_dim=32)
    directory = f"127.0.0.1:{free_port()}"
    transfer = read_handoff_recipe(directory, "kv_both", store_bytes="256MiB")
    loop = asyncio.get_running_loop()
    async with contextlib.AsyncExitStack() as stack:
        running = [await stack.enter_async_context(contextlib.AsyncExitStack()) for _ in range(NUM_INSTANCES)]
        ports = [free_port() for _ in running]

        def start(number, life):
            log = tmp_path / f"{number}.{life}.log"
            server = serving(model, log, transfer, "--enable-prompt-tokens-details", port=ports[number])
            return running[number].enter_async_context(server)

        async def restart(number):
            pid = get_pid(urls[number])
            os.kill(pid, signal.SIGTERM)

            async def has_exited():
                return not read_command(pid)

            await eventually(has_exited, "the instance has exited within Kubernetes' grace period", 30)
            await running[number].aclose()
            await ready([await start(number, "second")])
            await wait_until_listed(router.base_url, NUM_INSTANCES, has_stores=True)

        def restart_from_thread(number):
            asyncio.run_coroutine_threadsafe(restart(number), loop).result()

        urls = [await start(number, "first") for number in range(NUM_INSTANCES)]
        await ready(urls)
        router = await stack.enter_async_context(router_process([], [], extra=read_router_flags(directory)))
        await wait_until_listed(router.base_url, NUM_INSTANCES, has_stores=True)
        send = partial(complete, str(router.base_url).rstrip("/"))
        restarts = [partial(restart_from_thread, number) for number in range(NUM_INSTANCES)]
        await asyncio.to_thread(check_rolling_restart, send, restarts, partial(time.sleep, 3))
