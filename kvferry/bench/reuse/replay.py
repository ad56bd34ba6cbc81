"""Starts one vLLM instance per store and sends each turn to all of them, one request at a time.

The order of the setups is shuffled for every turn, so a drift in the machine's speed affects them equally. No setup is paused,
because a store saves KV after the response and exchanges heartbeats.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from random import Random

import aiohttp
from rich.progress import track

from kvferry.bench.load import send_request
from kvferry.bench.reuse.config import BenchReuseConfig, ReuseSetup
from kvferry.bench.reuse.results import Measurement, Response
from kvferry.bench.reuse.setups import Memory, build_engine, build_store, remove_shared_memory
from kvferry.bench.reuse.workload import VOCAB_SIZE, Workload
from kvferry.bench.vllm.client import read_cpu_seconds
from kvferry.common.terminal import create_console
from kvferry.errors import KvferryError, PeerUnavailableError
from kvferry.launch.cluster import Cluster, ProcessSpec, free_port
from kvferry.launch.vllm_cluster import HOST
from kvferry.workers.hub import name_of

_START_SECONDS = 1800.0  # All engines start at once, on the same cores.
_REQUEST_SECONDS = 300.0
_POLL_SECONDS = 0.5
_SETTLE_SECONDS = 0.05  # Lets a store finish its writes before another setup is timed.
_LOGS_HINT = "Run again with --run-dir to keep the logs."


class _Contender:
    """The running processes of one setup, and its responses."""

    def __init__(self, setup: ReuseSetup, folder: Path, client: aiohttp.ClientSession, model: str) -> None:
        self.setup = setup
        self.folder = folder
        self.port = free_port(HOST, 0)
        self.responses: list[Response] = []
        self.failure = ""
        self._client = client
        self._model = model
        self._clusters: list[Cluster] = []
        self._exits: list[str] = []

    async def start(self, spec: ProcessSpec, port: int) -> None:
        """Start a process and wait until it accepts connections on ``port``."""
        cluster = Cluster([spec], self.folder, self._exits.append)
        self._clusters.append(cluster)
        await cluster.start()
        deadline = time.monotonic() + _START_SECONDS
        while not self._exits and time.monotonic() < deadline:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(cluster.failed(), _POLL_SECONDS)
            with contextlib.suppress(OSError):
                (await asyncio.open_connection(HOST, port))[1].close()
                return
        raise PeerUnavailableError(f"{spec.name} was not ready after {_START_SECONDS:g} s")

    async def stop(self) -> None:
        remove_shared_memory(self._list_groups())
        for cluster in reversed(self._clusters):
            await cluster.stop(asyncio.Event())
        self._clusters.clear()

    async def attempt(self, step: Awaitable[None]) -> None:
        """Run ``step``. If it fails, record why and stop the setup, or raise PeerUnavailableError if the run needs it."""
        try:
            await step
        except KvferryError as error:
            self.failure = str(error)
        if self._exits:  # A restarted process has lost its cache.
            self.failure = self._exits[0].partition("; restarting")[0]
        if self.failure:
            if self.setup is ReuseSetup.NONE or self.setup.is_kvferry:
                raise PeerUnavailableError(f"the {self.setup.value} setup failed", why=self.failure, hint=_LOGS_HINT)
            await self.stop()

    def read_cpu_seconds(self) -> float:
        return read_cpu_seconds(self._list_groups())

    def _list_groups(self) -> list[int]:
        return [pid for cluster in self._clusters for pid in cluster.pids.values()]

    async def complete(self, prompt: Sequence[int], num_tokens: int) -> None:
        """Generate greedily and append the response to ``responses``."""
        body = {"model": self._model, "prompt": prompt, "max_tokens": num_tokens, "temperature": 0, "ignore_eos": True}
        body |= {"stream": True, "stream_options": {"include_usage": True}, "return_token_ids": True}
        response = await send_request(self._client, f"http://{HOST}:{self.port}/v1/completions", body, "vLLM")
        events = list(response.parse_events())
        tokens = [
            (at, token) for at, event in events for each in event.get("choices", ()) for token in each.get("token_ids") or ()
        ]
        response.require(len(tokens) == num_tokens)
        num_cached = ((events[-1][1].get("usage") or {}).get("prompt_tokens_details") or {}).get("cached_tokens") or 0
        self.responses.append(Response(tokens[0][0], len(prompt), num_cached, tuple(token for _, token in tokens)))
        await asyncio.sleep(_SETTLE_SECONDS)


async def replay(
    setups: Sequence[ReuseSetup], workload: Workload, config: BenchReuseConfig, memory: Memory, run_dir: Path, model_dir: Path
) -> tuple[dict[str, Measurement], dict[str, str]]:
    """Return the measurements and the failures by setup. The first setup's responses continue the sessions of all.

    Raises:
        PeerUnavailableError: vLLM failed without a store or with kvferry's.
    """
    console = create_console(stderr=True)
    rng = Random(config.seed)

    async def start(contender: _Contender) -> None:
        (contender.folder / "logs").mkdir(parents=True, exist_ok=True)
        store = build_store(contender.setup, config, memory.store_bytes, contender.folder)
        if store.server:
            await contender.start(store.server, store.port)
        await contender.start(build_engine(store, config, memory, model_dir, contender.port), contender.port)

    async def send(prompt: Sequence[int]) -> None:
        for contender in rng.sample(contenders, len(contenders)):
            if not contender.failure:
                await contender.attempt(contender.complete(prompt, workload.output_tokens))

    timeout = aiohttp.ClientTimeout(total=_REQUEST_SECONDS)
    # Every request opens a connection, since vLLM's keep-alive would expire for some setups and not for others.
    async with aiohttp.ClientSession(timeout=timeout, connector=aiohttp.TCPConnector(force_close=True)) as client:
        contenders = [_Contender(setup, run_dir / setup.value, client, name_of(model_dir)) for setup in setups]
        starts = [asyncio.create_task(contender.attempt(start(contender))) for contender in contenders]
        try:
            with console.status("starting the engines"):
                await asyncio.gather(*starts)
                await _warm_up(send, config.block_tokens, memory.cache_tokens - workload.output_tokens)
            baselines = {each: (len(each.responses), each.read_cpu_seconds()) for each in contenders}
            histories: dict[int, tuple[int, ...]] = {}
            started = time.monotonic() - workload.turns[0].seconds
            for turn in track(workload.turns, "replaying the sessions", console=console, transient=True):
                await asyncio.sleep(started + turn.seconds - time.monotonic())
                prompt = histories.get(turn.session, workload.system_prompt) + turn.tool_result
                await send(prompt)
                histories[turn.session] = prompt + contenders[0].responses[-1].tokens
            measured = {
                each.setup.value: Measurement(each.responses[num_warmups:], each.read_cpu_seconds() - cpu_seconds)
                for each, (num_warmups, cpu_seconds) in baselines.items()
                if not each.failure
            }
        finally:
            for task in starts:
                task.cancel()
            await asyncio.gather(*starts, return_exceptions=True)
            await asyncio.gather(*(contender.stop() for contender in contenders))
    return measured, {each.setup.value: each.failure for each in contenders if each.failure}


async def _warm_up(send: Callable[[Sequence[int]], Awaitable[None]], block_tokens: int, max_tokens: int) -> None:
    """Store a short prompt, displace it from the engine's cache with one that fills it, and load it again."""
    rng = Random("warm-up")
    short, long = (rng.choices(range(VOCAB_SIZE), k=count) for count in (min(2 * block_tokens + 1, max_tokens), max_tokens))
    for prompt in (short, long, short):
        await send(prompt)
