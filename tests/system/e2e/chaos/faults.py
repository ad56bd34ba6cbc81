"""Injects planned faults into the processes of a real cluster."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import secrets
import signal
import socket
from collections.abc import Iterator, Mapping
from pathlib import Path
from random import Random

import httpx
import msgspec

from kvferry.common.protocol.generation import ORDER_FIELD, Order
from kvferry.errors import KvferryError
from kvferry.proto.codec import api, rpc
from kvferry.router.backends.vllm.bodies import keepers
from kvferry.types import RequestId
from kvferry.workers.reference.scheduler import PAGE_TOKENS
from tests.support import linux
from tests.support.credentials import join_local_fleet
from tests.system.e2e.chaos.plan import Fault, Kind
from tests.system.e2e.chaos.vllm_cluster import VllmClusterProcess
from tests.system.e2e.cluster_process import ClusterProcess, get_router_context

_PIDFD_GETFD = 438  # the number of the system call, the same on all machines; Python has no name for it
_CALL_SECONDS = 2.0
_FILL_BLOCKS = 8


async def act(cluster: ClusterProcess, fault: Fault) -> bool:
    """Inject a fault and undo it if it is temporary. Return whether it had any effect."""
    node, _, part = fault.process.rpartition("-")
    with contextlib.ExitStack() as stack:
        try:
            pid = cluster.pid(fault.process)
            process = linux.pidfd_open(pid)
            stack.callback(os.close, process)
            match fault.kind:
                case Kind.KILL:
                    linux.pidfd_send_signal(process, signal.SIGKILL)
                case Kind.STOP:
                    linux.pidfd_send_signal(process, signal.SIGSTOP)
                    stack.callback(_resume, process)
                    await asyncio.sleep(fault.seconds)
                case Kind.CUT:
                    port = cluster.get_url(node).port if part == "vllm" else None
                    return _cut(pid, process, fault.share, Random(str(fault)), port)
                case Kind.FILL if isinstance(cluster, VllmClusterProcess):
                    return await _fill_vllm(cluster.get_url(node), fault.seconds)
                case Kind.FILL:
                    return await _fill(await asyncio.to_thread(cluster.list_workers), node, fault.seconds)
        except (LookupError, ProcessLookupError, KvferryError, httpx.HTTPError):
            return False
    return True


def _resume(process: int) -> None:
    with contextlib.suppress(ProcessLookupError):  # killed while it was stopped
        linux.pidfd_send_signal(process, signal.SIGCONT)


def _cut(pid: int, process: int, share: float, rng: Random, port: int | None) -> bool:
    """Shut down a share of the process's connections, or of those accepted on ``port``. Return whether any was shut down."""
    cut_any = False
    for connection in _connections(pid, process):
        with connection:
            if (port is None or connection.getsockname()[1:] == (port,)) and rng.random() < share:
                connection.shutdown(socket.SHUT_RDWR)
                cut_any = True
    return cut_any


def _connections(pid: int, process: int) -> Iterator[socket.socket]:
    """Yield duplicates of the process's sockets, except socket pairs and listeners."""
    getfd = ctypes.CDLL(None, use_errno=True).syscall
    for entry in sorted(Path(f"/proc/{pid}/fd").iterdir(), key=lambda path: int(path.name)):
        with contextlib.suppress(OSError):
            if not os.readlink(entry).startswith("socket:"):  # noqa: PTH115 - it is no path
                continue
            fd = getfd(_PIDFD_GETFD, process, int(entry.name), 0)
            if fd < 0:
                raise OSError(ctypes.get_errno(), "pidfd_getfd")
            sock = socket.socket(fileno=fd)
            try:
                is_connection = bool(sock.getpeername() or sock.getsockname())
            except OSError:  # it listens
                is_connection = False
            if is_connection:
                yield sock
            else:
                sock.close()


async def _fill(workers: Mapping[str, str], node: str, seconds: float) -> bool:
    """Exhaust a decode worker's cache with requests whose KV is never sent, and end them after ``seconds``.

    Return whether any request had to wait for blocks.
    """
    async with httpx.AsyncClient(verify=get_router_context(), timeout=_CALL_SECONDS, trust_env=False) as http:
        source = (await http.get(f"{workers['prefill-0']}/health")).json()["source"]
        if not source:
            return False
        url = workers[node]
        num_blocks = (await http.get(f"{url}/health")).json()["num_blocks"]
        requests = []
        for _ in range(num_blocks // _FILL_BLOCKS + 1):
            name = RequestId(f"fill-{secrets.token_hex(8)}")
            order = msgspec.to_builtins(Order(name, 0, 0, name, source=source))
            body = {"model": "model", "prompt": [0] * (_FILL_BLOCKS * PAGE_TOKENS), "max_tokens": 1, ORDER_FIELD: order}
            requests.append(asyncio.create_task(http.post(f"{url}/v1/completions", json=body, timeout=None)))
        try:
            await asyncio.sleep(seconds)
            return bool((await http.get(f"{url}/health")).json()["num_waiting"])
        finally:
            for each in requests:
                each.cancel()
            await asyncio.gather(*requests, return_exceptions=True)


async def _fill_vllm(url: httpx.URL, seconds: float) -> bool:
    """Run prefills that keep their KV until vLLM admits no more, and release them after ``seconds``. Return whether any ran."""
    join_local_fleet()
    body = {"prompt": [0] * 200, "max_tokens": 1, "kv_transfer_params": {"do_remote_decode": True}}
    held = []
    async with httpx.AsyncClient(base_url=url, timeout=_CALL_SECONDS, trust_env=False) as http:
        with contextlib.suppress(httpx.HTTPError):
            while True:
                response = await http.post("/v1/completions", json={**body, "cache_salt": secrets.token_hex(8)})
                if not (params := response.raise_for_status().json()["kv_transfer_params"]):
                    break
                held.append(keepers(params))
    await asyncio.sleep(seconds)
    for name, address in [(name, each) for name, addresses in held for each in addresses]:  # Without a sidecar it has none.
        async with rpc.connect(address) as channel:
            with contextlib.suppress(KvferryError):  # Another fault has hit the instance. The KV then expires.
                await rpc.call(channel, api.DECLINE, name, _CALL_SECONDS, address)
    return bool(held)
