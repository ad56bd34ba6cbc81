"""Sends turns to one running setup, and records what each cost."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Mapping

import aiohttp

from kvferry.bench.load import send_request
from kvferry.bench.turns.apis import Codec, Output, Request
from kvferry.bench.turns.config import BenchTurnsConfig, DecodeCache, Setup
from kvferry.bench.turns.counters import Counters, find_flaw, parse_counters, subtract
from kvferry.bench.turns.cpu import find_parts, read_cpu_by_part
from kvferry.bench.turns.results import Pause, Turn
from kvferry.bench.turns.setups import Endpoints
from kvferry.config import Engine
from kvferry.errors import PeerUnavailableError
from kvferry.launch.runner import until_ready

_START_POLL_SECONDS = 0.5
_POLL_SECONDS = 0.02
_MAX_IDLE_LOAD = 0.2  # in cores
_MAX_SETTLE_SECONDS = 2.0
_MAX_RESET_SECONDS = 30.0
_MAX_QUOTED = 140


class Contender:
    """A setup under test."""

    def __init__(
        self, setup: Setup, endpoints: Endpoints, config: BenchTurnsConfig, codec: Codec, session: aiohttp.ClientSession
    ) -> None:
        self.setup = setup
        self._endpoints = endpoints
        self._config = config
        self._codec = codec
        self._session = session
        self._parts: dict[int, str] = {}
        self._counters: dict[tuple[str, ...], Counters] = {}
        self._cpu_after_turn: Counters = {}
        self._idle_since = time.monotonic()

    @property
    def parts(self) -> Mapping[int, str]:
        """The part that each of the setup's processes plays, such as ``decode-0 core``, by process ID."""
        return self._parts

    async def wait_until_ready(self) -> None:
        ready_route = "/health" if self._config.engine is Engine.VLLM else "/ready"
        for url in (*self._endpoints.prefills, self._endpoints.decode):
            await self._wait_for(url + ready_route)
        if self.setup is Setup.KVFERRY:
            await until_ready(self._endpoints.front, lambda _: None, len(self._endpoints.prefills) + 1)
        elif self.setup is Setup.PEER:
            await self._wait_for(f"{self._endpoints.front}/readiness")

    def watch_processes(self, pids: Mapping[str, int]) -> None:
        """Count the CPU time of this setup's processes among ``pids``, and of their descendants."""
        prefix = f"{self.setup.value}-"
        self._parts = find_parts({name.removeprefix(prefix): pid for name, pid in pids.items() if name.startswith(prefix)})

    async def take_turn(self, request: Request, decode_cache: DecodeCache = DecodeCache.WARM) -> Turn:
        """Send a request, and wait for the work that follows it. Raises PeerUnavailableError if a server is unreachable."""
        pause = Pause(time.monotonic() - self._idle_since, subtract(read_cpu_by_part(self._parts), self._cpu_after_turn))
        if decode_cache is DecodeCache.COLD and self.setup is not Setup.SINGLE:
            await self._empty_decode_cache()
            await self._settle()
        cpu_before = read_cpu_by_part(self._parts)
        output, flaw = await self._generate(request)
        await self._settle()
        cpu_seconds = subtract(read_cpu_by_part(self._parts), cpu_before)
        prefill = await self._read_increases(*self._endpoints.prefills)
        decode = None if self.setup is Setup.SINGLE else await self._read_increases(self._endpoints.decode)
        stages = await self._read_increases(self._endpoints.front) if self.setup is Setup.KVFERRY else {}
        self._cpu_after_turn = read_cpu_by_part(self._parts)
        self._idle_since = time.monotonic()
        flaw = flaw or find_flaw(prefill, decode, self._config.new_tokens, decode_cache)
        return Turn(output.text, output.token_seconds, flaw, cpu_seconds, pause, stages, prefill, decode or {})

    async def _generate(self, request: Request) -> tuple[Output, str]:
        """Return the output, and why it cannot be timed or "". A failure does not end the run, as some routers lack an API."""
        try:
            response = await send_request(self._session, self._endpoints.front + request.route, request.body, self.setup.value)
        except PeerUnavailableError:
            return Output("", [], is_complete=False), "the connection failed"
        output = self._codec.read_output(response.parse_events())
        if response.status != 200:
            return output, f"HTTP {response.status} {response.text[:_MAX_QUOTED]}".strip()
        if not output.is_complete:
            return output, f"the stream ended early, with {response.text[-_MAX_QUOTED:]!r}"
        return output, "fewer than two tokens" if len(output.token_seconds) < 2 else ""

    async def _wait_for(self, url: str) -> None:
        while True:
            with contextlib.suppress(aiohttp.ClientError):
                async with self._session.get(url) as response:
                    if response.ok:
                        return
            await asyncio.sleep(_START_POLL_SECONDS)

    async def _settle(self) -> None:
        """Wait until the processes are idle, so that their work counts for this turn and does not delay the next setup's."""
        deadline = time.monotonic() + _MAX_SETTLE_SECONDS
        while time.monotonic() < deadline:
            before = sum(read_cpu_by_part(self._parts).values())
            await asyncio.sleep(_POLL_SECONDS)
            if sum(read_cpu_by_part(self._parts).values()) - before < _MAX_IDLE_LOAD * _POLL_SECONDS:
                return

    async def _read_increases(self, *urls: str) -> Counters:
        """Return how much the sums of these servers' counters have grown since the last call."""
        counters = parse_counters("\n".join([await self._read_metrics(url) for url in urls]))
        increases = subtract(counters, self._counters.get(urls, {}))
        self._counters[urls] = counters
        return increases

    async def _read_metrics(self, url: str) -> str:
        try:
            async with self._session.get(f"{url}/metrics", raise_for_status=True) as response:
                return await response.text()
        except (aiohttp.ClientError, TimeoutError) as error:
            raise PeerUnavailableError(f"cannot read the metrics of {self.setup.value}", why=str(error)) from error

    async def _empty_decode_cache(self) -> None:
        """Retry, because both engines refuse while the last request still holds blocks."""
        route = "/reset_prefix_cache" if self._config.engine is Engine.VLLM else "/flush_cache"
        headers = {"authorization": f"Bearer {self._endpoints.admin_key}"}
        deadline = time.monotonic() + _MAX_RESET_SECONDS
        while True:
            response = await send_request(self._session, self._endpoints.decode + route, {}, self.setup.value, headers)
            if response.status == 200 and '"success":false' not in response.text:
                return
            if time.monotonic() > deadline:
                raise PeerUnavailableError(
                    f"cannot empty the decode cache of {self.setup.value}", why=response.text[:_MAX_QUOTED]
                )
            await asyncio.sleep(_POLL_SECONDS)
