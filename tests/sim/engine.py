"""A simulated reference engine. It has the same interface and pool usage, but computes hashes instead of running a model."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from concurrent.futures import Future
from dataclasses import dataclass, field
from random import Random

from kvferry.common.protocol.generation import WorkerLoad
from kvferry.control import Acquire, Acquired, DecodeWork, Extend, PrefillWork, Seal
from kvferry.errors import KvferryError, OutOfBlocksError
from kvferry.handoff import PagesReady
from kvferry.keys import Fingerprint, Namespace, block_keys
from kvferry.proto.codec import api
from kvferry.types import BlockId, OwnerId, decode_owner, prefill_owner
from kvferry.workers.attachment import Attachment
from kvferry.workers.reference.sequence import Listener
from tests.sim.data_net import Violation
from tests.sim.model import KvMemory, next_token, states

_CHUNK_TOKENS = 8
_RETRY_SECONDS = 0.05


@dataclass(eq=False)
class _Sequence:
    """``blocks`` hold the cells of the first ``computed`` of ``tokens``."""

    owner: OwnerId
    namespace: Namespace
    tokens: list[int]
    listener: Listener
    blocks: list[BlockId] = field(default_factory=list)
    computed: int = 0
    sealed: int = 0
    task: asyncio.Task[None] | None = None


class SimEngine:
    """One worker's engine over one attachment. ``pace``: about how long a layer of a chunk takes."""

    def __init__(self, attachment: Attachment, memory: KvMemory, fingerprint: Fingerprint, chance: Random, pace: float) -> None:
        self._attachment = attachment
        self._memory = memory
        self.fingerprint = fingerprint
        self._layout = attachment.attached.layout
        self._chance = chance
        self._pace = pace
        self._sequences: dict[OwnerId, _Sequence] = {}

    def prefill(self, work: PrefillWork, listener: Listener) -> None:
        sequence = _Sequence(prefill_owner(work.request), work.namespace, list(work.token_ids), listener)
        self._begin(sequence, lambda: self._prefill(sequence, work.sampling.max_tokens))

    def decode(self, work: DecodeWork, blocks: Collection[BlockId], listener: Listener) -> None:
        held = list(blocks)
        sequence = _Sequence(decode_owner(work.request), work.namespace, list(work.token_ids), listener, held, work.prompt_tokens)
        self._begin(sequence, lambda: self._decode(sequence, work.prompt_tokens, work.sampling.max_tokens))

    def cancel(self, owner: OwnerId, error: KvferryError) -> None:
        sequence = self._sequences.pop(owner, None)
        if sequence is not None:
            assert sequence.task is not None
            if not sequence.task.done():
                sequence.task.cancel()
                sequence.listener.on_error(error)
            _ = asyncio.get_running_loop().create_task(self._release(sequence))

    def fail_all(self, error: KvferryError) -> Future[None]:
        for owner in list(self._sequences):
            self.cancel(owner, error)
        ended: Future[None] = Future()
        ended.set_result(None)
        return ended

    def load(self) -> WorkerLoad:
        return WorkerLoad(len(self._sequences), 0)

    def _begin(self, sequence: _Sequence, work: Callable[[], Awaitable[None]]) -> None:
        self._sequences[sequence.owner] = sequence
        sequence.task = asyncio.get_running_loop().create_task(self._guarded(sequence, work))

    async def _guarded(self, sequence: _Sequence, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except KvferryError as error:
            sequence.listener.on_error(error)

    async def _release(self, sequence: _Sequence) -> None:
        try:
            await self._attachment.release(sequence.owner)
        except KvferryError:  # its daemon is gone, and the blocks with it
            return

    async def _prefill(self, sequence: _Sequence, most: int) -> None:
        cached = await self._acquire(sequence)
        sequence.listener.on_blocks(tuple(sequence.blocks))
        if cached:
            sequence.listener.on_pages(PagesReady(0, self._layout.layers, 0, cached))
        await self._compute(sequence, announce=True)
        token = next_token(self._read(sequence), 1, most)
        sequence.listener.on_token(token, cached)

    async def _decode(self, sequence: _Sequence, prompt: int, most: int) -> None:
        self._read(sequence)
        while True:
            await self._extend(sequence)
            await self._compute(sequence, announce=False)
            token = next_token(self._read(sequence), len(sequence.tokens) - prompt + 1, most)
            sequence.tokens.append(token.token_id)
            sequence.listener.on_token(token, 0)
            if token.finish is not None:
                return

    async def _acquire(self, sequence: _Sequence) -> int:
        """Blocks for all tokens, as soon as there are any; how many tokens they hold already."""
        layout = self._layout
        tokens = sequence.tokens
        keys = block_keys(sequence.namespace, self.fingerprint, layout.block_tokens, tokens)
        reusable = keys[: (len(tokens) - 1) // layout.block_tokens]
        asked = Acquire(sequence.owner, tuple(reusable), layout.blocks_for(len(tokens)), sequence.namespace)
        acquired: Acquired | None = None
        while acquired is None:
            try:
                acquired = await self._attachment.ask(api.ACQUIRE, asked)
            except OutOfBlocksError:
                await asyncio.sleep(_RETRY_SECONDS)
        sequence.blocks = list(acquired.blocks)
        sequence.sealed = acquired.cached_blocks
        sequence.computed = acquired.cached_blocks * layout.block_tokens
        return sequence.computed

    async def _extend(self, sequence: _Sequence) -> None:
        """Room for one more token; where there is none, all is let go, and computed again when there is."""
        needed = self._layout.blocks_for(len(sequence.tokens)) - len(sequence.blocks)
        if needed <= 0:
            return
        try:
            more: tuple[BlockId, ...] = await self._attachment.ask(api.EXTEND, Extend(sequence.owner, needed))
            sequence.blocks += more
        except OutOfBlocksError:
            sequence.blocks = []
            sequence.computed = 0
            sequence.sealed = 0
            await self._attachment.release(sequence.owner)
            await self._acquire(sequence)

    async def _compute(self, sequence: _Sequence, *, announce: bool) -> None:
        cells = states(self.fingerprint, sequence.tokens)
        while sequence.computed < len(sequence.tokens):
            first = sequence.computed
            chunk = cells[first : first + _CHUNK_TOKENS]
            for layer in range(self._layout.layers):
                await asyncio.sleep(self._pace * self._chance.random())
                self._memory.write(sequence.blocks, layer, first, chunk)
                if announce:
                    sequence.listener.on_pages(PagesReady(layer, 1, first, len(chunk)))
            sequence.computed += len(chunk)
            await self._seal(sequence)

    async def _seal(self, sequence: _Sequence) -> None:
        size = self._layout.block_tokens
        full = sequence.computed // size
        if full > sequence.sealed:
            keys = block_keys(sequence.namespace, self.fingerprint, size, sequence.tokens)
            new = slice(sequence.sealed, full)
            await self._attachment.ask(api.SEAL, Seal(sequence.owner, tuple(sequence.blocks[new]), tuple(keys[new])))
            sequence.sealed = full

    def _read(self, sequence: _Sequence) -> bytes:
        """Attend to all that was computed. What it finds is what decides the next token."""
        found = self._memory.read(sequence.blocks, sequence.computed)
        cells = states(self.fingerprint, sequence.tokens)[: sequence.computed]
        wrong = [place for place, cell in enumerate(cells) if found[32 * place : 32 * place + 32] != cell]
        if wrong:
            raise Violation(f"{sequence.owner} attends to wrong cells of tokens {wrong}, blocks {sequence.blocks}")
        return found
