"""Starts ``vllm serve`` processes and reads their metrics."""

import asyncio
import contextlib
import json
import os
import re
from collections.abc import AsyncIterator
from pathlib import Path

import httpx

from tests.fakes.cluster import eventually
from tests.fakes.vllm import free_port
from tests.vllm.support.engines import ENVIRONMENT, START_SECONDS, preload_vllm
from tests.vllm.support.installed import PYTHON

_FLAGS = (
    *("--dtype=float32", "--enforce-eager", "--max-model-len=1024", "--max-num-seqs=8", "--max-num-batched-tokens=256"),
    *("--block-size=32", "--num-gpu-blocks-override=256", "--host=127.0.0.1", "--served-model-name=tiny"),
)
_ADMIN_ROUTES = {"VLLM_SERVER_DEV_MODE": "1", "VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1"}
_SEVERAL_SERVERS = re.compile(r"(-dp|--data-parallel-size|--api-server-count)[ =][2-9]")
_running = {}  # the process and log of each server, by URL


def kvferry_of(daemon, **settings):
    """Return the ``--kv-transfer-config`` of a vLLM whose sidecar is ``daemon``."""
    return {
        "kv_connector": "KvferryConnector",
        "kv_connector_module_path": "kvferry.workers.vllm.connector",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": {"socket_dir": str(daemon.socket_dir), **settings},
    }


def minimal_config(daemon):
    """Return a ``--kv-transfer-config`` that relies on the plugin entry point and the connector's defaults."""
    return {
        "kv_connector": "KvferryConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"socket_dir": str(daemon.socket_dir)},
    }


@contextlib.asynccontextmanager
async def serving(
    model,
    log,
    transfer,
    *extra_flags,
    within=(),
    forks=True,
    port=0,
    module="tests.vllm.support.launchers.forking",
    python=PYTHON,
    variables=(),
):
    """Start a ``vllm serve`` and yield its URL without waiting for it. Without ``forks``, each process repeats the imports."""
    port = port or free_port()
    connector = [f"--kv-transfer-config={json.dumps(transfer)}"] if transfer else []
    flags = (*_FLAGS, f"--port={port}", *connector, *extra_flags)
    environment = os.environ | ENVIRONMENT | _ADMIN_ROUTES | {"VLLM_NIXL_SIDE_CHANNEL_PORT": str(free_port())}
    environment.update(variables)
    if _SEVERAL_SERVERS.search(" ".join(flags)):  # vLLM refuses to start with both.
        environment["VLLM_ALLOW_RUNTIME_LORA_UPDATING"] = "0"
    python, module = (preload_vllm(python), module) if forks else (python, "vllm.entrypoints.cli.main")
    command = (*within, python, "-m", module, "serve", str(model), *flags)
    with log.open("wb") as output:
        process = await asyncio.create_subprocess_exec(*command, stdout=output, stderr=output, env=environment)
    url = f"http://127.0.0.1:{port}"
    _running[url] = process, log
    try:
        yield url
    finally:
        del _running[url]
        with contextlib.suppress(ProcessLookupError, TimeoutError):
            process.terminate()
            await asyncio.wait_for(process.wait(), 1)
        with contextlib.suppress(ProcessLookupError):
            process.terminate()  # The second signal ends the wait for requests and hand-offs that a test has left.
        try:
            await asyncio.wait_for(process.wait(), 60)
        except TimeoutError:  # vLLM waits forever for requests that its stopped engine had accepted.
            process.kill()
            await process.wait()


def managed_config(role, **options):
    """Return the ``--kv-transfer-config`` of a vLLM that starts its own sidecar."""
    return {"kv_connector": "KvferryConnector", "kv_role": role, "kv_connector_extra_config": {"sidecar": options or True}}


def get_pid(url):
    return _running[url][0].pid


def list_logs():
    """Return the logs of all running servers."""
    return [log for _, log in _running.values()]


async def ready(urls):
    """Wait until all servers are healthy. Fail at once, with its log, if a vLLM exits."""
    async with httpx.AsyncClient(trust_env=False, timeout=5) as http:

        async def are_healthy():
            for process, log in (_running[url] for url in urls if url in _running):
                assert process.returncode is None, log.read_text()[-6000:]
            with contextlib.suppress(httpx.HTTPError):
                return all([(await http.get(f"{url}/health")).is_success for url in urls])
            await asyncio.sleep(0.5)
            return False

        await eventually(are_healthy, "all servers are healthy", START_SECONDS)


async def fetched(url, counter="external_prefix_cache_hits"):
    """Return a counter of a server, by default the number of prompt tokens that its connector supplied."""
    async with httpx.AsyncClient(trust_env=False, verify=False) as http:  # noqa: S501 (plain HTTP; skips loading certificates)
        metrics = (await http.get(f"{url}/metrics")).text.splitlines()
    by_engine = [float(line.rpartition(" ")[2]) for line in metrics if line.startswith(f"vllm:{counter}_total{{")]
    assert by_engine, f"{url} has no counter {counter}"
    return sum(by_engine)


@contextlib.asynccontextmanager
async def stock_router(prefill: str, decode: str, log: Path) -> AsyncIterator[httpx.AsyncClient]:
    """vLLM's own ``vllm-router``, as its manual starts it for NIXL."""
    port = free_port()
    flags = (f"--port={port}", "--host=127.0.0.1", f"--prometheus-port={free_port()}", "--vllm-pd-disaggregation")
    command = (PYTHON, "-m", "vllm_router.launch_router", *flags, "--prefill", prefill, "--decode", decode)
    with log.open("wb") as output:
        process = await asyncio.create_subprocess_exec(*command, stdout=output, stderr=output)
    url = f"http://127.0.0.1:{port}"
    try:
        await ready([url])
        async with httpx.AsyncClient(base_url=url, timeout=60, trust_env=False) as http:
            yield http
    finally:
        process.terminate()
        await process.wait()
