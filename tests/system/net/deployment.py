"""A secured cluster with one host each for TLS Redis, two routers, and two prefill and two decode instances."""

import asyncio
import contextlib
import itertools
import json
import ssl
from collections import Counter

import httpx

from kvferry.control import Empty
from kvferry.proto.codec import api, rpc
from tests.fakes import mock_engine
from tests.support.certificates import Pki, mount_secret

HTTP = 8000
DIRECTORY = 7000
ADMIN = 7001
CONTROL = 7100
DATA = 7200
WORKER = 7300
REDIS = 6379
SECONDS = 90
KEYS = {role: f"{role}-key-0123456789abcdef" for role in ("user", "viewer")}
REDIS_PASSWORD = "redis-0123456789abcdef"  # noqa: S105

_NUM_CLIENTS = 4
ADDRESSES = [f"192.0.2.{number}" for number in range(32)]


async def wait_for(condition, what):
    """Poll a function or coroutine function until it returns a true value."""
    deadline = asyncio.get_running_loop().time() + SECONDS
    while not (await result if asyncio.iscoroutine(result := condition()) else result):
        assert asyncio.get_running_loop().time() < deadline, f"timed out: {what}"
        await asyncio.sleep(0.1)


class Deployment:
    """Every host mounts its own copy of its role's Secret. HTTPS and Redis have a separate CA, ``web``."""

    def __init__(self, network, folder):
        self.network = network
        self.folder = folder
        self.pki = Pki(folder / "pki")
        self.web = Pki(folder / "web", ADDRESSES)
        trust = ssl.create_default_context(cafile=self.web / "server/ca.crt")
        self.http = httpx.AsyncClient(verify=trust, trust_env=False, timeout=SECONDS, headers={"connection": "close"})
        self._numbers = itertools.count()
        self._salts = itertools.count()
        self._write_files()
        self.redis = self._start_redis()
        self.routers = [self.start_router() for _ in range(2)]
        self.instances = [self.start_instance(role) for role in ("prefill", "prefill", "decode", "decode")]
        self.expected = None

    def _write_files(self):
        mock_engine.write_model(self.folder / "mock")
        (self.folder / "password").write_text(REDIS_PASSWORD)
        self.write_keys(KEYS)
        mount_secret(self.web / "server", self.folder / "https")

    def write_keys(self, keys):
        entries = (f'[[keys]]\nname = "{role}"\nrole = "{role}"\nkey = "{key}"\n' for role, key in keys.items())
        (draft := self.folder / "keys.new").write_text("".join(entries))
        draft.replace(self.folder / "keys.toml")

    def _start_redis(self):
        host = self.network.add_host("redis")
        files = self.web / "server"
        (config := self.folder / "redis.conf").write_text(f"""
            bind {host.ip}
            port 0
            save ""
            dir {self.folder}
            tls-port {REDIS}
            tls-cert-file {files}/tls.crt
            tls-key-file {files}/tls.key
            tls-ca-cert-file {files}/ca.crt
            user default off
            user kvferry on >{REDIS_PASSWORD} ~* +@all -@admin
            user monitor on >{REDIS_PASSWORD} +@connection
        """)
        host.start("redis", "redis-server", config)
        return host

    def format_redis_url(self, certificate="sidecar", user="kvferry"):
        url = f"rediss://{user}@{self.redis.ip}:{REDIS}?password_file={self.folder}/password"
        url += f"&ssl_ca_certs={self.web / 'server/ca.crt'}"
        files = self.web / certificate
        return url if certificate == "missing" else f"{url}&ssl_certfile={files}/tls.crt&ssl_keyfile={files}/tls.key"

    def mount(self, host, pki):
        """Give ``host`` its role's Secret from ``pki``, and return the flag that names it."""
        role = "router" if host.name.startswith("router") else "sidecar"
        return f"--mtls-dir={mount_secret(pki / role, self.folder / 'secrets' / host.name)}"

    def start_router(self, *, is_embedded=False):
        host = self.network.add_host(f"router-{next(self._numbers)}")
        host.start_kvferry(
            *(
                "router",
                self.mount(host, self.pki),
                f"--host={host.ip}",
                f"--port={HTTP}",
            ),
            f"--directory-listen={host.ip}:{DIRECTORY}" if is_embedded else f"--directory={self.format_redis_url('router')}",
            *(f"--http-cert-file={self.folder}/https/tls.crt", f"--http-key-file={self.folder}/https/tls.key"),
            f"--admin-listen={host.ip}:{ADMIN}",
            f"--api-keys-file={self.folder}/keys.toml",
            "--request-timeout=30",
        )
        return host

    def start_instance(self, role):
        host = self.network.add_host(f"{role}-{next(self._numbers)}")
        shared = (self.mount(host, self.pki), f"--socket-dir={self.folder / host.name}", f"--advertise={host.ip}")
        host.start_kvferry(
            *("daemon", *shared, f"--node={host.name}", f"--directory={self.format_redis_url()}", "--pool-bytes=4MiB"),
            *(f"--listen=0.0.0.0:{CONTROL}", f"--data-listen={host.ip}:{DATA}", "--path=tcp"),
        )
        flags = (f"--role={role}", f"--model={self.folder}/mock", "--context=512", f"--listen={host.ip}:{WORKER}")
        host.start_kvferry("worker", *shared, *flags, module=mock_engine.MODULE)
        return host

    async def request(self, router, path, key=KEYS["viewer"], body=None):
        headers = {"authorization": f"Bearer {key}"} if key else {}
        return await self.http.request("POST" if body else "GET", f"https://{router.ip}:{HTTP}{path}", json=body, headers=headers)

    async def wait_until_ready(self, *routers):
        """Wait until the routers, by default all, list every instance and consider each one healthy."""

        async def is_whole(router):
            for host in (router, *self.instances):
                assert all(process.poll() in (None, 0) for process in host.processes.values()), host.log.read_text()
            with contextlib.suppress(httpx.TransportError):
                ready = (await self.request(router, "/ready")).json()
                return ready["whole"] and all(host.name in json.dumps(ready["instances"]) for host in self.instances)

        for router in routers or self.routers:
            await wait_for(lambda router=router: is_whole(router), f"{router.name} is ready")

    async def complete(self, router):
        """Request a completion whose text is a checksum of the KV that arrived. A new salt forces a full hand-off."""
        body = {"model": "mock", "prompt": list(range(100)), "max_tokens": 8, "cache_salt": str(next(self._salts))}
        response = await self.request(router, "/v1/completions", KEYS["user"], body)
        if response.is_success:
            result = response.json()
            self.expected = self.expected or result["choices"][0]["text"]
            assert (result["choices"][0]["text"], result["kvferry"]["path"]) == (self.expected, "tcp")
        return response

    async def get_status(self, host):
        async with self.pki.open_channel("admin", f"{host.ip}:{CONTROL}", "sidecar") as channel:
            return await rpc.call(channel, api.GET_STATUS, Empty(), SECONDS, host.name)

    async def get_health(self, host, certificate="router", pki=None):
        """Call a worker over a new connection."""
        async with httpx.AsyncClient(verify=(pki or self.pki).create_context(certificate), trust_env=False) as http:
            return await http.get(f"https://{host.ip}:{WORKER}/health", timeout=SECONDS)

    async def wait_until_blocks_are_free(self):
        async def are_free():
            for host in self.instances:
                pool = (await self.get_status(host)).pool
                if (await self.get_health(host)).json()["usage"] or not 0 < pool.free == pool.total:
                    return False
            return True

        await wait_for(are_free, "all blocks are returned")

    @contextlib.asynccontextmanager
    async def under_load(self):
        load = Load(self)
        async with asyncio.TaskGroup() as group:
            for _ in range(_NUM_CLIENTS):
                group.create_task(load.run_client())
            await load.wait_for_more()
            yield load
            load.is_stopped = True


class Load:
    """Clients that never retry, behind a round-robin load balancer over ``deployment.routers``."""

    def __init__(self, deployment):
        self.summaries = []
        self.failures = []
        self.in_flight = Counter()
        self.is_stopped = False
        self._deployment = deployment
        self._turns = itertools.count()

    async def run_client(self):
        routers = self._deployment.routers
        while not self.is_stopped:
            router = routers[next(self._turns) % len(routers)]
            self.in_flight[router] += 1
            response = await self._deployment.complete(router)
            self.in_flight[router] -= 1
            if response.is_success:
                self.summaries.append(response.json()["kvferry"])
            else:
                self.failures.append((response.status_code, response.json()["error"]))
            await asyncio.sleep(0.05)

    async def wait_for_more(self):
        goal = len(self.summaries) + 3 * _NUM_CLIENTS
        await wait_for(lambda: len(self.summaries) >= goal, "more requests succeed")
