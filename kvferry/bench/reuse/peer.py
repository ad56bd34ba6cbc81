"""Measures the TTFT of a chat's second turn on the reference engine, with and without a prefix read from a peer.

One prefill worker serves the first turn, which caches its blocks there and on the decode worker. Another prefill worker then
serves the second turn twice, in alternating order: in the same namespace, where it can read the prefix from a peer, and in an
empty namespace, where it must recompute it. Both requests must return the same tokens.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass
from random import Random
from statistics import median, median_low
from typing import Any

import aiohttp
import msgspec
from rich import box
from rich.console import Console
from rich.table import Table

from kvferry.bench.load import Response
from kvferry.bench.reuse.config import BenchReuseConfig
from kvferry.bench.validation import require_at_least, require_values
from kvferry.common.protocol.generation import ORDER_FIELD, Health, Order
from kvferry.errors import InternalError, PeerUnavailableError
from kvferry.keys import Namespace, block_keys
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.kvstore.daemon.replication.holders import find_whole_holders
from kvferry.kvstore.directory import Directory
from kvferry.launch.runner import RunningCluster, with_cluster
from kvferry.node import WorkerInfo
from kvferry.security import PeerRole, get_credentials
from kvferry.security.members import use_local_credentials
from kvferry.types import RequestId, Role
from kvferry.workers.session.tasks import gather_or_cancel

_OUTPUT_TOKENS = 16
_NEW_TOKENS = 16
_TIMEOUT_SECONDS = 120.0
_PLACEMENT_TIMEOUT_SECONDS = 30.0
_POLL_SECONDS = 0.1
_VOCAB_SIZE = 200  # Token IDs below this value exist in every vocabulary.


@dataclass(frozen=True, slots=True)
class Row:
    """Medians for second turns of one length.

    Attributes:
        prompt: Prompt length in tokens.
        read: Tokens read from a peer. It is 0 if the daemon expected recomputation to be as fast.
        ttft_read: TTFT in seconds with the prefix cached on a peer.
        ttft_computed: TTFT in seconds with no cached prefix.
    """

    prompt: int
    read: int
    ttft_read: float
    ttft_computed: float

    @property
    def faster(self) -> float:
        return self.ttft_computed / self.ttft_read


@dataclass(frozen=True, slots=True)
class _Pair:
    """Two workers. ``source`` is the prefill worker's address for hand-offs, and ``store`` describes its sidecar's store."""

    model: str
    prefill_url: str
    decode_url: str
    source: str
    store: WorkerInfo


@dataclass(frozen=True, slots=True)
class _Turn:
    tokens: tuple[int, ...]
    cached: int
    ttft: float


def run(config: BenchReuseConfig) -> int:
    """Start a local cluster, run the benchmark and return the exit status.

    Raises:
        ConfigError: An option is invalid.
        InternalError: Prefix reuse changed the output tokens or crossed namespaces.
    """
    require_values(tokens=config.tokens)
    require_at_least(2, prefill=config.prefill)
    console = Console(stderr=True)

    async def measure(running: RunningCluster) -> int:
        async with _connect(running.directory) as (directory, session):
            first, other, *_ = await _find_pairs(directory, session)
            rows = []
            for tokens in config.tokens:
                with console.status(f"measuring with a first turn of {tokens} tokens"):
                    rows.append(await _measure_row(session, directory, first, other, tokens, config.rounds))
        if config.json:
            print(json.dumps({"rows": [{**asdict(row), "faster": row.faster} for row in rows]}))
        else:
            _show(rows)
        return 0

    return with_cluster(config, console, measure)


@asynccontextmanager
async def _connect(target: str) -> AsyncIterator[tuple[Directory, aiohttp.ClientSession]]:
    """Act as a router. Unlike the real one's API, that lets the benchmark choose the workers for a request."""
    use_local_credentials(PeerRole.ROUTER)
    credentials = get_credentials()
    connector = aiohttp.TCPConnector(ssl=credentials.get().client if credentials else True)
    async with AsyncExitStack() as stack:
        session = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(_TIMEOUT_SECONDS))
        await stack.enter_async_context(session)
        directory = GrpcDirectory(target, _TIMEOUT_SECONDS)
        stack.push_async_callback(directory.close)
        try:
            yield directory, session
        except (aiohttp.ClientError, TimeoutError) as error:
            raise PeerUnavailableError("a worker or its sidecar did not respond", why=repr(error)) from error


async def _find_pairs(directory: Directory, session: aiohttp.ClientSession) -> list[_Pair]:
    """Pair each prefill worker of a ready cluster with the same decode worker."""
    nodes = await directory.nodes()
    engines = {node.address.node: node.engine for node in nodes if node.engine}
    stores = {node.sidecar: node.worker for node in nodes if node.worker and node.worker.role is Role.STORE}
    decode = next(each for each in engines.values() if each.worker.role.decodes)
    pairs = []
    for name, engine in engines.items():
        if engine.worker.role.prefills:
            async with session.get(f"{engine.url}/health", raise_for_status=True) as response:
                health = msgspec.json.decode(await response.read(), type=Health)
            pairs.append(_Pair(engine.worker.model, engine.url, decode.url, health.source, stores[name]))
    return pairs


async def _measure_row(
    session: aiohttp.ClientSession, directory: Directory, first: _Pair, other: _Pair, tokens: int, rounds: int
) -> Row:
    read: list[_Turn] = []
    computed: list[_Turn] = []
    prompt: tuple[int, ...] = ()
    for number in range(rounds + 1):
        rng = Random(f"{tokens} {number}")
        chat = Namespace(f"chat-{tokens}-{number}")
        first_prompt = tuple(rng.randrange(_VOCAB_SIZE) for _ in range(tokens))
        first_turn = await _generate(session, first, chat, first_prompt, _OUTPUT_TOKENS)
        prompt = (*first_prompt, *first_turn.tokens, *(rng.randrange(_VOCAB_SIZE) for _ in range(_NEW_TOKENS)))
        await _wait_for_placement(directory, first, chat, first_prompt)
        turns = [(read, chat), (computed, Namespace(f"{chat}-alone"))]
        outputs = []
        for samples, namespace in turns if number % 2 else reversed(turns):
            turn = await _generate(session, other, namespace, prompt, 2)
            outputs.append(turn.tokens)
            if number:  # Round 0 only warms up connections and caches.
                samples.append(turn)
        if outputs[0] != outputs[1]:
            raise InternalError("reusing the cached prefix changed the output tokens", why=f"{outputs[0]} != {outputs[1]}")
    if any(turn.cached for turn in computed):
        raise InternalError("a request in an empty namespace had a cache hit", why=str(computed))
    return Row(
        len(prompt), median_low(turn.cached for turn in read), *(median(t.ttft for t in turns) for turns in (read, computed))
    )


async def _generate(
    session: aiohttp.ClientSession, pair: _Pair, namespace: Namespace, prompt: tuple[int, ...], max_tokens: int
) -> _Turn:
    name = RequestId(f"reuse-{namespace}-{len(prompt)}")
    body: dict[str, Any] = {"model": pair.model, "prompt": prompt, "cache_salt": namespace, "max_tokens": max_tokens}
    body |= {"temperature": 0, "ignore_eos": True, "return_token_ids": True}
    body |= {"stream": True, "stream_options": {"include_usage": True}}
    started = time.monotonic()

    async def send(url: str, order: Order) -> Response:
        """Return the response as one chunk, with the time of its headers. A decode worker sends those with its first token."""
        async with session.post(f"{url}/v1/completions", json={**body, ORDER_FIELD: msgspec.to_builtins(order)}) as answer:
            seconds = time.monotonic() - started
            response = Response(url, answer.status, started, [(seconds, await answer.read())])
        response.require(order.is_prefill or '"total_tokens"' in response.text)
        return response

    prefilling = send(pair.prefill_url, Order(name, 0, 0, name, is_prefill=True))
    decoding = send(pair.decode_url, Order(name, 0, 0, name, source=pair.source))
    response = (await gather_or_cancel([prefilling, decoding]))[1]
    *events, (ttft, last) = response.parse_events()
    tokens = []
    for _, event in events:
        tokens += event["choices"][0]["token_ids"]
    return _Turn(tuple(tokens), last["usage"]["prompt_tokens_details"]["cached_tokens"], ttft)


async def _wait_for_placement(directory: Directory, pair: _Pair, namespace: Namespace, tokens: Sequence[int]) -> None:
    """Wait until the directory lists a node that stores every block of ``tokens``."""
    keys = block_keys(namespace, pair.store.fingerprint, pair.store.layout.block_tokens, tokens)
    listing = await directory.nodes()
    async with asyncio.timeout(_PLACEMENT_TIMEOUT_SECONDS):
        while not await find_whole_holders(directory, keys, listing):  # noqa: ASYNC110 - remote state
            await asyncio.sleep(_POLL_SECONDS)


def _show(rows: Sequence[Row]) -> None:
    table = Table(title="Second chat turn on a different prefill worker, medians", box=box.SIMPLE_HEAD)
    for heading in ("prompt tokens", "reused tokens", "TTFT, reused", "TTFT, recomputed", "speedup"):
        table.add_column(heading, justify="right")
    for row in rows:
        times = (f"{1e3 * seconds:.1f} ms" for seconds in (row.ttft_read, row.ttft_computed))
        table.add_row(str(row.prompt), str(row.read), *times, f"{row.faster:.1f} x")
    Console().print(table)
