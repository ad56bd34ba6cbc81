"""What one vLLM has computed, another one finds in the store, and so does one that starts again."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import random
import statistics
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from kvferry.control import ListPrompts
from kvferry.node import ReadCount
from kvferry.proto.codec import api
from tests.support.daemons import StoreDaemon, all_free, directory_server, eventually
from tests.support.tiny_models import VOCAB_SIZE, tiny_llama
from tests.vllm.support.engines import POOL_BYTES, Engine
from tests.vllm.support.installed import PYTHON

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(900)]

BLOCK = 32


class Stored:
    """An engine that hands nothing over, with a store beside it."""

    def __init__(self, model: Path, store: StoreDaemon, *, as_on_gpu: bool) -> None:
        self.store = store
        self.events = f"ipc://{store.socket_dir}.events"
        own = str(store.socket_dir)
        self.engine = Engine(PYTHON, model, store, "kv_both", BLOCK, events=self.events, as_on_gpu=as_on_gpu, store_dir=own)

    async def blocks_read(self) -> int:
        """How many blocks its store has read from the other one."""
        reads: Sequence[ReadCount] = (await self.store.status()).reads
        return sum(read.blocks for read in reads)

    async def seconds(self, tokens: Sequence[int]) -> float:
        """To the first token."""
        begun = time.monotonic()
        await self.engine.ask(tokens, 1)
        return time.monotonic() - begun


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def engines(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[tuple[Stored, Stored]]:
    if not PYTHON:
        pytest.skip("needs vLLM: run make test-vllm")
    folder = tmp_path_factory.mktemp("stored")
    model = tiny_llama(folder / "model", head_dim=32)
    socket = folder / "directory.sock"
    async with directory_server(socket, knows_blocks=True) as directory, contextlib.AsyncExitStack() as stack:
        stores = [StoreDaemon(name, folder, f"unix:{socket}", pool_bytes=POOL_BYTES) for name in ("a", "b")]
        for store in stores:
            stack.push_async_callback(store.close)
            await store.ready(directory)
        first, second = (Stored(model, store, as_on_gpu=store is stores[1]) for store in stores)
        for one in (first, second):
            stack.push_async_callback(one.engine.kill)
        await asyncio.gather(first.engine.start(), second.engine.start())
        yield first, second


def prompt(tokens: int, seed: int) -> list[int]:
    draw = random.Random(seed)
    return [draw.randrange(VOCAB_SIZE) for _ in range(tokens)]


async def test_engine_hits_a_prefix_that_only_its_peer_has_computed(engines: tuple[Stored, Stored]) -> None:
    first, second = engines
    asked = [prompt(tokens, seed) for seed, tokens in enumerate((31, 32, 33, 500, 640, 900))]
    answers = [(await first.engine.ask(tokens, 12)).tokens for tokens in asked]
    await asyncio.sleep(3.0)  # the directory hears of it
    before = await second.blocks_read()
    assert [(await second.engine.ask(tokens, 12)).tokens for tokens in asked] == answers
    assert await second.blocks_read() == before + sum(len(tokens) // BLOCK for tokens in asked)
    for one in engines:
        await eventually(lambda one=one: all_free(one.store), "free")  # type: ignore[misc]


async def count_recomputed(first: Engine, second: Engine, seed: int, num_outputs: int) -> int:
    """Send a turn to ``first`` and the next to ``second``. Return the tokens of full blocks that both have computed."""
    tokens = prompt(15 * BLOCK, seed)
    response = await first.ask(tokens, num_outputs)
    history = [*tokens, *response.tokens]
    next_turn = await second.ask([*history, *prompt(15, seed + 1000)], 1)
    return (len(history) - 1) // BLOCK * BLOCK - next_turn.num_cached


async def test_next_turn_on_a_peer_computes_only_what_is_new(engines: tuple[Stored, Stored]) -> None:
    """A stalled machine may rightly cause a miss, so this has many tries. With periodic reports, each of them fails."""
    first, second = (each.engine for each in engines)
    seeds = itertools.count(100)
    tries = []
    for _ in range(20):
        # A short response ends before its prompt is in the store, and the long one fills another block.
        tries.append([await count_recomputed(first, second, next(seeds), num_outputs) for num_outputs in (1, BLOCK + 1, 1)])
        if not any(tries[-1]):
            return
        await asyncio.sleep(2.0)  # A sidecar batches its reports until it has been idle.
    pytest.fail(f"the next turns recomputed this many tokens: {tries}")


async def test_restarted_engine_hits_its_stored_blocks(engines: tuple[Stored, Stored]) -> None:
    first, _ = engines
    tokens = prompt(800, seed=10)
    answer = (await first.engine.ask(tokens, 12)).tokens
    await first.engine.kill()
    await first.engine.start()
    assert (await first.engine.ask(tokens, 12)).tokens == answer


class Listener:
    """Somebody who listens to the KV events of an engine."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self._events: list[dict[str, Any]] = []
        self._reader = asyncio.create_task(self._read())

    async def hears(self, engine: Engine) -> None:
        """Until it is connected, events pass it by."""
        for seed in itertools.count(1000):
            await engine.ask(prompt(BLOCK + 1, seed), 1)
            if self._events:
                return

    def stored(self, medium: str, tokens: Sequence[int]) -> list[dict[str, Any]]:
        """All that was said of each block of a prompt, in order."""
        of_prompt = [tokens[first : first + BLOCK] for first in range(0, len(tokens), BLOCK)]
        blocks = []
        for event in self._events:
            if event["type"] == "BlockStored" and event["medium"] == medium:
                parents = [event["parent_block_hash"], *event["block_hashes"]]
                for place, name in enumerate(event["block_hashes"]):
                    own = {"block_hashes": name, "parent_block_hash": parents[place], "medium": "", "session_id": None}
                    own["token_ids"] = event["token_ids"][place * BLOCK : (place + 1) * BLOCK]
                    own["extra_keys"] = event["extra_keys"][place]
                    blocks.append(event | own)
        return [block for block in blocks if block["token_ids"] in of_prompt]

    def removed(self, medium: str) -> set[str]:
        events = [event for event in self._events if event["type"] == "BlockRemoved" and event["medium"] == medium]
        return {name for event in events for name in event["block_hashes"]}

    async def close(self) -> None:
        self._reader.cancel()
        self._process.kill()
        await self._process.wait()

    async def _read(self) -> None:
        assert self._process.stdout is not None
        async for line in self._process.stdout:
            self._events.append(json.loads(line))


@contextlib.asynccontextmanager
async def listening(to: Stored) -> AsyncIterator[Listener]:
    script = str(Path(__file__).with_name("events_listener.py"))
    pipe = asyncio.subprocess.PIPE
    listener = Listener(await asyncio.create_subprocess_exec(PYTHON, script, to.events, stdin=pipe, stdout=pipe))
    try:
        await listener.hears(to.engine)
        yield listener
    finally:
        await listener.close()


@pytest.mark.parametrize("salt", ["", "a tenant"])
async def test_kv_events_report_stored_blocks(engines: tuple[Stored, Stored], salt: str) -> None:
    first, second = engines
    tokens = prompt(5 * BLOCK + 7, seed=30 + len(salt))
    async with listening(first) as here, listening(second) as there:
        await first.engine.ask(tokens, 1, salt=salt)

        async def is_stored(listener: Listener) -> bool:
            return len(listener.stored("CPU", tokens)) == 5

        await eventually(lambda: is_stored(here), "stored")
        assert here.stored("CPU", tokens) == here.stored("GPU", tokens), "as vLLM says it of its own cache"

        await asyncio.sleep(3.0)  # the directory hears of it
        before = await second.blocks_read()
        await second.engine.ask(tokens, 1, salt=salt)
        assert await second.blocks_read() == before + 5
        await eventually(lambda: is_stored(there), "found")
        assert there.stored("CPU", tokens) == here.stored("CPU", tokens)

        [latest] = (await first.store.ask(api.LIST_PROMPTS, ListPrompts("", 1))).prompts
        assert await first.store.ask(api.EVICT_PROMPT, latest.key.hex()) == 5

        async def is_gone() -> bool:
            await first.engine.ask([1], 1)  # vLLM says nothing while it has nothing to do
            return here.removed("CPU") == {block["block_hashes"] for block in here.stored("CPU", tokens)}

        await eventually(is_gone, "gone")


async def test_store_hit_is_faster_than_recomputing(engines: tuple[Stored, Stored]) -> None:
    """Medians of prompts that differ; each is computed once, then found."""
    first, _ = engines
    computed = []
    found = []
    for seed in range(20, 27):
        tokens = prompt(1000, seed)
        computed.append(await first.seconds(tokens))
        first.engine.forget()
        found.append(await first.seconds(tokens))
    print(f"first token after {statistics.median(computed):.3f} s computed, {statistics.median(found):.3f} s found")
    assert statistics.median(found) < statistics.median(computed)
