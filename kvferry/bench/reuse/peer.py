"""Measures the TTFT of a chat's second turn on the reference engine, with and without a prefix read from a peer.

One prefill worker serves the first turn, which caches its blocks there and on the decode worker. Another prefill worker then
serves the second turn twice, in alternating order: in the same namespace, where it can read the prefix from a peer, and in an
empty namespace, where it must recompute it. Both requests must return the same tokens.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import asdict, dataclass
from random import Random
from statistics import median, median_low

from rich import box
from rich.console import Console
from rich.table import Table

from kvferry.bench.reuse.config import BenchReuseConfig
from kvferry.bench.validation import require_at_least, require_values
from kvferry.clock import SystemClock
from kvferry.common.metrics import Metrics
from kvferry.common.protocol.generation import SamplingParams
from kvferry.errors import InternalError
from kvferry.keys import Namespace, block_keys
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.kvstore.daemon.replication.holders import find_whole_holders
from kvferry.kvstore.directory import Directory
from kvferry.launch.runner import RunningCluster, with_cluster
from kvferry.proto.codec.channels import Channels
from kvferry.router.backends.reference.backend import ReferenceBackend
from kvferry.router.backends.reference.jobs import Job
from kvferry.router.cluster import Cluster
from kvferry.router.fleet.instances import Instance, Pair
from kvferry.security import PeerRole
from kvferry.security.members import use_local_credentials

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
        async with _open_backend(running.directory) as (directory, backend):
            first, other = await _wait_for_pairs(directory)
            rows = []
            for tokens in config.tokens:
                with console.status(f"measuring with a first turn of {tokens} tokens"):
                    rows.append(await _measure_row(backend, directory, first, other, tokens, config.rounds))
        if config.json:
            print(json.dumps({"rows": [{**asdict(row), "faster": row.faster} for row in rows]}))
        else:
            _show(rows)
        return 0

    return with_cluster(config, console, measure)


@asynccontextmanager
async def _open_backend(target: str) -> AsyncIterator[tuple[Directory, ReferenceBackend]]:
    """Open an in-process backend. Unlike the HTTP API, it lets the benchmark choose the workers for a request."""
    use_local_credentials(PeerRole.ROUTER)
    directory = GrpcDirectory(target, _TIMEOUT_SECONDS)
    clock = SystemClock()
    metrics = Metrics()
    channels = Channels(clock, _TIMEOUT_SECONDS)
    cluster = Cluster(directory, channels, clock, metrics)
    backend = ReferenceBackend(cluster)
    try:
        yield directory, backend
    finally:
        await cluster.close()
        await directory.close()


async def _wait_for_pairs(directory: Directory) -> tuple[Pair, Pair]:
    """Wait for the workers to load the model, then return two pairs with different prefill workers and one decode worker."""
    async with asyncio.timeout(_TIMEOUT_SECONDS):
        while True:
            nodes = await directory.nodes()
            members = [Instance.from_announcement(node) for node in nodes if node.worker is not None]
            prefill = [member for member in members if not member.worker.role.decodes]
            decode = [member for member in members if member.worker.role.decodes]
            if decode and len(prefill) > 1:
                return Pair(prefill[0], decode[0]), Pair(prefill[1], decode[0])
            await asyncio.sleep(_POLL_SECONDS)


async def _measure_row(
    backend: ReferenceBackend, directory: Directory, first: Pair, other: Pair, tokens: int, rounds: int
) -> Row:
    read: list[_Turn] = []
    computed: list[_Turn] = []
    prompt: tuple[int, ...] = ()
    for number in range(rounds + 1):
        rng = Random(f"{tokens} {number}")
        chat = Namespace(f"chat-{tokens}-{number}")
        first_prompt = tuple(rng.randrange(_VOCAB_SIZE) for _ in range(tokens))
        first_turn = await _generate(backend, first, chat, first_prompt, _OUTPUT_TOKENS)
        prompt = (*first_prompt, *first_turn.tokens, *(rng.randrange(_VOCAB_SIZE) for _ in range(_NEW_TOKENS)))
        await _wait_for_placement(directory, first, chat, first_prompt)
        turns = [(read, chat), (computed, Namespace(f"{chat}-alone"))]
        outputs = []
        for samples, namespace in turns if number % 2 else reversed(turns):
            turn = await _generate(backend, other, namespace, prompt, 2)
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
    backend: ReferenceBackend, pair: Pair, namespace: Namespace, prompt: tuple[int, ...], max_tokens: int
) -> _Turn:
    now = backend.clock.now()
    sampling = SamplingParams(max_tokens=max_tokens, ignore_eos=True)
    job = Job(f"reuse-{namespace}-{len(prompt)}", pair.model, namespace, prompt, sampling, (), True, now, now + _TIMEOUT_SECONDS)
    request = backend.create_run(job, only=pair)
    async with aclosing(request.pieces()) as pieces:
        tokens = [piece.token.token_id async for piece in pieces]
    return _Turn(tuple(tokens), request.stats.cached_tokens or 0, request.progress.ttft_seconds or 0.0)


async def _wait_for_placement(directory: Directory, pair: Pair, namespace: Namespace, tokens: Sequence[int]) -> None:
    """Wait until the directory lists a node that stores every block of ``tokens``."""
    worker = pair.prefill.worker
    keys = block_keys(namespace, worker.fingerprint, worker.layout.block_tokens, tokens)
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
