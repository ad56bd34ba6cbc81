"""Mock engines and their sidecars under mTLS, behind one router that steers and one that does not. Settings are the defaults."""

import asyncio
import contextlib
import itertools
import sys
import time
from pathlib import Path
from typing import NamedTuple

import httpx

from tests.fakes import mock_engine
from tests.support.certificates import Pki
from tests.system.links.fabric import Fabric
from tests.system.net.deployment import CONTROL, DATA, HTTP, SECONDS, WORKER

_NUM_PROMPT_TOKENS = 400  # 307 kB of KV, or 65 ms at the line rate
_MAX_IN_FLIGHT = 12  # On an overloaded machine, requests would otherwise pile up.


class Request(NamedTuple):
    router: object
    started: float
    ttft: float
    text: str | None


async def wait_until(condition, seconds=2 * SECONDS):
    """Poll a coroutine function, and return whether it became true in time."""
    deadline = time.time() + seconds
    while not (result := await condition()) and time.time() < deadline:  # noqa: ASYNC110
        await asyncio.sleep(0.5)
    return result


class Fleet:
    def __init__(self, network, folder):
        self.folder = folder
        self.pki = Pki(folder / "pki")
        self.hosts = {}
        self.nics = {}
        self.requests = []
        self.http = httpx.AsyncClient(trust_env=False, timeout=SECONDS)
        self._network = network
        self._fabric = Fabric()
        self._salts = itertools.count()
        mock_engine.write_model(folder / "mock")
        redis = network.add_host("redis")
        redis.start("redis", "redis-server", "--bind", redis.ip, "--requirepass", "secret", "--save", "", "--dir", folder)
        self._directory = f"--directory=redis://:secret@{redis.ip}"
        self.routers = self.steering, self.plain = (
            self._start_router("steering"),
            self._start_router("plain", "--link-steering=off"),
        )
        for name in ("prefill-0", "prefill-1", "decode-0", "decode-1", "decode-2"):
            self.start_instance(name)

    def _start_router(self, name, *flags):
        host = self._network.add_host(name)
        host.start_kvferry("router", f"--mtls-dir={self.pki / 'router'}", f"--host={host.ip}", self._directory, *flags)
        return host

    def start_instance(self, name, num_rails=1):
        host = self.hosts[name] = self._network.add_host(name)
        nics = [self._fabric.connect(host) for _ in range(num_rails)]
        self.nics[name] = nics[0]
        shared = (f"--mtls-dir={self.pki / 'sidecar'}", f"--socket-dir={self.folder / name}")
        host.start_kvferry(
            *("daemon", *shared, f"--node={name}", self._directory, "--pool-bytes=16MiB", "--path=tcp"),
            *(f"--listen={host.ip}:{CONTROL}", f"--data-listen={nics[0].ip}:{DATA}"),
            *(f"--data-from={nic.ip}" for nic in nics if num_rails > 1),
        )
        flags = (
            f"--role={name.partition('-')[0]}",
            f"--model={self.folder}/mock",
            "--context=512",
            f"--listen={host.ip}:{WORKER}",
        )
        host.start_kvferry("worker", *shared, *flags, module=mock_engine.MODULE)
        return nics

    async def get_matrix(self, router):
        return (
            (await self.http.post(f"http://{router.ip}:{HTTP}/admin/api/GetLinks", json={})).raise_for_status().json()["matrix"]
        )

    async def list_open(self, router):
        return [each for each in (await self.get_matrix(router))["incidents"] if each["state"] == "open"]

    async def is_settled(self):
        """Return whether both routers have probes from every sidecar, and no link is degraded."""
        with contextlib.suppress(httpx.TransportError):
            return all(
                len({(link["sender"], link["receiver"]) for link in matrix["links"]}) >= 4 * len(self.hosts)
                and {each["state"] for each in matrix["links"] + matrix["incidents"]}.isdisjoint({"degraded", "open"})
                for matrix in [await self.get_matrix(router) for router in self.routers]
            )

    async def is_ready(self):
        return all([(await self.http.get(f"http://{router.ip}:{HTTP}/ready")).is_success for router in self.routers])

    async def _complete(self, router):
        """Time two tokens, which need the KV on the decode instance."""
        prompt = [token % 256 for token in range(_NUM_PROMPT_TOKENS)]
        started = time.time()
        body = {"model": "mock", "prompt": prompt, "max_tokens": 2, "cache_salt": str(next(self._salts))}
        response = await self.http.post(f"http://{router.ip}:{HTTP}/v1/completions", json=body)
        text = response.json()["choices"][0]["text"] if response.is_success else None
        self.requests.append(Request(router, started, time.time() - started, text))

    @contextlib.asynccontextmanager
    async def under_load(self, requests_per_second, rng):
        """Send Poisson arrivals to the two routers in turn."""

        async def arrive():
            running = set()
            for router in itertools.cycle(self.routers):
                if len(running) < _MAX_IN_FLIGHT:
                    running.add(task := group.create_task(self._complete(router)))
                    task.add_done_callback(running.discard)
                await asyncio.sleep(rng.expovariate(requests_per_second))

        async with asyncio.TaskGroup() as group:
            arrivals = group.create_task(arrive())
            yield
            arrivals.cancel()

    @contextlib.contextmanager
    def flooding(self, senders, receiver):
        command = (sys.executable, "-S", Path(__file__).with_name("bulk.py"))
        address = self.nics[receiver].ip
        processes = [self.hosts[name].start("source", *command, "send", address) for name in senders]
        processes.append(self.hosts[receiver].start("sink", *command, "receive", address))
        yield
        for process in processes:
            assert process.poll() is None
            process.kill()
