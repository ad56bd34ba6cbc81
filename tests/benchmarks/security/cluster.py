"""Starts a plaintext or secured cluster on loopback, and times requests to it."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import ssl
import sys
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path

import aiohttp

from kvferry.bench.load import send_request
from kvferry.config import PathPolicy, UpConfig
from kvferry.errors import PeerUnavailableError
from kvferry.launch.cluster import Cluster, ProcessSpec, free_port, processes, run_directory
from kvferry.security import PeerRole
from kvferry.security.authority import Authority
from tests.benchmarks.security import engine
from tests.benchmarks.security.config import BenchSecurityConfig
from tests.fakes.mock_engine import write_model

_HOST = "127.0.0.1"
_START_SECONDS = 120.0
_POLL_SECONDS = 0.1
_SPARE_TOKENS = 64


@dataclass(frozen=True, slots=True)
class Timing:
    """Seconds from sending a request until its first token, which needs the whole hand-off, and until its second."""

    first_token: float
    second_token: float


@contextlib.asynccontextmanager
async def start(config: BenchSecurityConfig, *, is_secure: bool) -> AsyncIterator[aiohttp.ClientSession]:
    """Run a router and two sidecars with their engines, and yield a client once they are ready."""
    with run_directory(None) as run_dir:
        port = free_port(_HOST, 0)
        context = config.tokens + _SPARE_TOKENS
        key = secrets.token_hex(16)
        options = UpConfig(path=PathPolicy.parse(config.path), context=context, pool_bytes=2 * context * engine.TOKEN_BYTES)
        # No prompt fills such a block, so the workers copy nothing to or from their stores.
        options = replace(options, prefill_block_tokens=context, decode_block_tokens=context)
        specs = processes(options, run_dir, write_model(run_dir / engine.MODEL), port)
        trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if is_secure:
            trust.load_verify_locations(cadata=_write_credentials(run_dir, key))
            specs = [_secure(spec, run_dir) for spec in specs]
        else:
            specs = [replace(spec, environment=(("KVFERRY_INSECURE", "1"),)) for spec in specs]
        cluster = Cluster(list(map(_replace_worker, specs)), run_dir, lambda event: print(event, file=sys.stderr))
        await cluster.start()
        try:
            async with aiohttp.ClientSession(
                f"{'https' if is_secure else 'http'}://{_HOST}:{port}",
                connector=aiohttp.TCPConnector(ssl=trust),
                headers={"authorization": f"Bearer {key}"} if is_secure else {},
            ) as client:
                await _wait_until_ready(client, cluster)
                yield client
        finally:
            await cluster.stop(asyncio.Event())


async def time_request(client: aiohttp.ClientSession, num_tokens: int) -> Timing:
    """Stream a two-token completion. Raises PeerUnavailableError unless the KV of the whole prompt was handed off."""
    body = {"model": engine.MODEL, "prompt": [0] * num_tokens, "max_tokens": 2, "stream": True}
    response = await send_request(client, "/v1/completions", body, "the router")
    events = list(response.parse_events())
    tokens = [seconds for seconds, event in events if event.get("choices") and event["choices"][0]["text"]]
    response.require(len(tokens) == 2 and events[-1][1]["kvferry"]["kv_bytes"] >= num_tokens * engine.TOKEN_BYTES)
    return Timing(*tokens)


def _write_credentials(run_dir: Path, api_key: str) -> str:
    """Write the certificates and the API key file, and return the CA."""
    authority = Authority.create()
    for role in (PeerRole.ROUTER, PeerRole.SIDECAR):
        authority.issue(run_dir / role.value, role.value, [role.dns_name, _HOST], timedelta(days=1))
    (run_dir / "keys.toml").write_text(f'[[keys]]\nname = "bench"\nkey = "{api_key}"\ntenant = "bench"\n')
    return authority.pem.decode()


def _secure(spec: ProcessSpec, run_dir: Path) -> ProcessSpec:
    files = {"mtls-dir": "sidecar"}
    if spec.name == "router":
        files = {"mtls-dir": "router", "api-keys-file": "keys.toml"}
        files |= {"http-cert-file": "router/tls.crt", "http-key-file": "router/tls.key"}
    return replace(spec, arguments=(*spec.arguments, *(f"--{flag}={run_dir / name}" for flag, name in files.items())))


def _replace_worker(spec: ProcessSpec) -> ProcessSpec:
    return replace(spec, module=engine.__name__, arguments=spec.arguments[1:]) if spec.arguments[0] == "worker" else spec


async def _wait_until_ready(client: aiohttp.ClientSession, cluster: Cluster) -> None:
    deadline = time.monotonic() + _START_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(aiohttp.ClientConnectionError):
            async with client.get("/ready") as response:
                if response.ok:
                    return
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(cluster.failed(), _POLL_SECONDS)
    raise PeerUnavailableError("the cluster did not become ready", why=cluster.log_path("router").read_text()[-500:])
