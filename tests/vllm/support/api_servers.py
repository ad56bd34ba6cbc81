"""Finds the processes of a vLLM with several API servers, and connects to each server."""

import contextlib
import os
import signal

import httpx

from tests.fakes.cluster import eventually
from tests.system.e2e.cluster_process import children, command_line
from tests.vllm.support.servers import ready


async def wait_for_servers(instance, number):
    await ready([instance.url])
    await eventually(lambda: instance.log.read_text().count("startup complete") == number, "all API servers listen", 120)


def list_group(pid):
    """Return the processes of an instance that a signal to its process group would reach. The test is in that group too."""
    found = [pid]
    for child in children(pid):
        if os.getpgid(child) == os.getpgid(pid):
            found += list_group(child)
    return found


def find_processes(instance, title):
    return [pid for pid in list_group(instance.pid) if title in str(command_line(pid))]


@contextlib.asynccontextmanager
async def connecting_to_each_server(instance):
    """Yield a client for each of two API servers. A connection is accepted by one while the other is suspended."""
    async with contextlib.AsyncExitStack() as stack:
        clients = []
        for other in find_processes(instance, "APIServer"):
            http = httpx.AsyncClient(
                base_url=instance.url, timeout=120, trust_env=False, limits=httpx.Limits(keepalive_expiry=None)
            )
            clients.append(await stack.enter_async_context(http))
            os.kill(other, signal.SIGSTOP)
            try:
                await http.get("/health")
            finally:
                os.kill(other, signal.SIGCONT)
        assert len(clients) == 2
        yield clients
