"""Starts ``vllm serve`` on this host's first GPU. Without a GPU, it starts a rehearsal on the CPU and the emulated device."""

import asyncio
import contextlib
import json
import os
import shlex
import signal
import sys

import httpx
import torch

from tests.fakes.vllm import free_port
from tests.vllm.support.deployment import AS_ON_GPU, Instance
from tests.vllm.support.engines import ENVIRONMENT, LOOPBACK_TCP, START_SECONDS, preload_vllm
from tests.vllm.support.installed import PYTHON

HAS_GPU = not PYTHON and torch.cuda.is_available()
VLLM_ARGS = shlex.split(os.environ.get("KVFERRY_TEST_VLLM_ARGS", ""))
"""Further flags for every instance, for an installation of vLLM that cannot run with its defaults."""

_VARIABLES = {"VLLM_NO_USAGE_STATS": "1", "VLLM_SERVER_DEV_MODE": "1", "VLLM_HOST_IP": "127.0.0.1", "UCX_NET_DEVICES": "lo"}
_CPU_FLAGS = ("--dtype=float32", "--enforce-eager", "--attention-backend=CUSTOM", "--max-num-batched-tokens=256")


def share_gpu(cache_bytes):
    """Return the flags of an instance that leaves the GPU's memory to others, and does not mistake theirs for its own."""
    return f"--kv-cache-memory-bytes={cache_bytes}", "--gpu-memory-utilization=0.01"


async def launch(stack, log, model, transfer, *flags, variables=()):
    """Start an instance that lives as long as ``stack``, and return it without waiting."""
    port = free_port()
    environment = os.environ | _VARIABLES | {"VLLM_NIXL_SIDE_CHANNEL_PORT": str(free_port())} | dict(variables)
    command = [sys.executable, "-m", "vllm.entrypoints.cli.main"]
    if not HAS_GPU:
        command = [preload_vllm(PYTHON), "-m", "tests.vllm.support.launchers.forking"]
        environment |= ENVIRONMENT | LOOPBACK_TCP
        flags += _CPU_FLAGS
        if transfer and transfer["kv_connector"] == "KvferryConnector":
            transfer = transfer | AS_ON_GPU
    command += ["serve", str(model), "--served-model-name=tiny", "--host=127.0.0.1", f"--port={port}", *flags, *VLLM_ARGS]
    if transfer:
        command.append(f"--kv-transfer-config={json.dumps(transfer)}")
    return await _start_server(stack, log, port, command, environment)


async def launch_router(stack, log, *flags, variables=()):
    port = free_port()
    command = sys.executable, "-m", "kvferry.cli", "router", "--host=127.0.0.1", f"--port={port}", *flags
    return await wait_until_healthy(await _start_server(stack, log, port, command, os.environ | dict(variables)))


async def _start_server(stack, log, port, command, environment):
    with log.open("wb") as output:
        process = await asyncio.create_subprocess_exec(*command, stdout=output, stderr=output, env=environment, process_group=0)
    no_reuse = httpx.Limits(max_keepalive_connections=0)  # vLLM closes idle connections, which would race with a request.
    http = httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=60, trust_env=False, limits=no_reuse)
    instance = Instance(await stack.enter_async_context(http), log)
    instance.process = process
    stack.push_async_callback(kill, instance)
    return instance


async def kill(instance):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(instance.process.pid, signal.SIGKILL)
    await instance.process.wait()


async def wait_until_healthy(instance):
    """Return the instance once it serves. Fail at once, with its first traceback, if it exits."""
    async with asyncio.timeout(START_SECONDS):
        while instance.process.returncode is None:
            with contextlib.suppress(httpx.HTTPError):
                if (await instance.http.get("/health")).is_success:
                    return instance
            await asyncio.sleep(0.2)
    log = instance.log.read_text()
    start = max(0, log.find("Traceback"))
    raise AssertionError(f"The server has exited; see {instance.log}\n{log[start : start + 12_000]}")
