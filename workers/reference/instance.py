"""Follows a request through one instance of the reference engine: the store, the hand-off and the engine's steps.

The router sends a request to both instances at once. The decode instance allocates blocks and asks for their KV, and only then
does the prefill instance allocate any. So a full cache never waits for another full cache.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress

import msgspec

from kvferry.common.protocol.generation import Order, SamplingParams
from kvferry.errors import KvferryError, PeerUnavailableError, Stage, Where
from kvferry.workers.client import PagedCache
from kvferry.workers.reference.engine import Engine
from kvferry.workers.reference.jobs import Job
from kvferry.workers.reference.scheduler import PAGE_TOKENS, Sequence
from kvferry.workers.reference.store import PrefixStore
from kvferry.workers.reference.text import Piece, TextStream


class _Metadata(msgspec.Struct):
    """Travels with a hand-off's KV. ``digest`` shows whether both instances have tokenized the request alike."""

    num_cached: int
    digest: bytes


class Instance:
    """Serves jobs with an engine whose KV is registered as ``cache``. Its methods raise KvferryError."""

    def __init__(self, engine: Engine, cache: PagedCache, store: PrefixStore) -> None:
        self.engine = engine
        self.cache = cache
        self.num_prompt_tokens = 0
        self.num_cached_tokens = 0
        self._store = store
        self._running: set[tuple[str, str]] = set()

    async def prefill(self, job: Job, order: Order) -> None:
        """Compute the job's KV, and send each block to the decode instance as soon as it is full."""
        sequence = Sequence([*job.prompt, *order.output])
        await self.cache.expect(order.attempt)
        async with self._claim("prefill", order), self.engine.allocate(sequence):
            outgoing = self.cache.send(order.attempt, len(sequence.blocks), namespace=job.namespace)
            try:
                await self._load(job, order, sequence)
                num_sent = 0
                async with aclosing(self.engine.compute(sequence)) as steps:
                    async for _ in steps:
                        num_full = min(sequence.num_computed // PAGE_TOKENS, len(sequence.blocks) - 1)
                        if num_full > num_sent:
                            outgoing.write(sequence.blocks[num_sent:num_full])
                            num_sent = num_full
                # The last block waits for the store, so that a client's next request cannot overtake its own prefix.
                await self._store.save(self.engine.kv, sequence, job.namespace, order.attempt)
                metadata = _Metadata(job.num_cached, _hash_tokens(sequence))
                outgoing.write(sequence.blocks[num_sent:], metadata=msgspec.msgpack.encode(metadata))
                await outgoing
            finally:
                outgoing.abort()
                with suppress(KvferryError):  # The blocks must not be freed until the hand-off is done.
                    await outgoing

    async def generate(self, job: Job, order: Order | None, sampling: SamplingParams, text: TextStream) -> AsyncGenerator[Piece]:
        """Yield the job's output. Its KV comes from the order's source, or else is computed here.

        A job without an order does not use the store.
        """
        sequence = Sequence([*job.prompt, *(order.output if order else ())], sampling)
        last = None  # It waits for the store, so that a client's next request cannot overtake its own prefix.
        async with self._claim("decode", order), self.engine.allocate(sequence):
            if order and order.source:
                await self._receive(job, order, sequence)
            elif order:
                await self._load(job, order, sequence)
            async with aclosing(self.engine.compute(sequence)) as tokens:
                async for token in tokens:
                    if token is None:
                        continue
                    piece = text.push(token)
                    if piece.finish is not None:
                        last = piece
                        break
                    yield piece
            if order:
                await self._store.save(self.engine.kv, sequence, job.namespace, order.attempt)
        if last is not None:
            yield last

    @asynccontextmanager
    async def _claim(self, phase: str, order: Order | None) -> AsyncIterator[None]:
        """Make the router start a new attempt if it has sent this one again, after a reset that has not arrived here."""
        if order is None:
            yield
            return
        key = phase, order.attempt
        if key in self._running:
            raise PeerUnavailableError(f"the {phase} of {order.attempt} is already running", where=Where(Stage.HANDOFF))
        self._running.add(key)
        try:
            yield
        finally:
            self._running.remove(key)

    async def _load(self, job: Job, order: Order, sequence: Sequence) -> None:
        sequence.num_computed = await self._store.load(self.engine.kv, sequence, job.namespace, order.attempt)
        job.num_cached = min(sequence.num_computed, len(job.prompt))
        if not order.is_resumed:
            self.num_prompt_tokens += len(job.prompt)
            self.num_cached_tokens += job.num_cached

    async def _receive(self, job: Job, order: Order, sequence: Sequence) -> None:
        incoming = self.cache.receive(order.attempt, sequence.blocks, order.source)
        await incoming
        metadata = msgspec.msgpack.decode(incoming.metadata, type=_Metadata)
        if metadata.digest != _hash_tokens(sequence):
            hint = "Give both the same tokenizer and chat template."
            raise PeerUnavailableError("the instances have different token IDs", where=Where(Stage.HANDOFF), hint=hint)
        job.num_cached = metadata.num_cached
        sequence.num_computed = len(sequence.token_ids) - 1  # The last token is computed again, for its logits.


def _hash_tokens(sequence: Sequence) -> bytes:
    return hashlib.sha256(msgspec.msgpack.encode(sequence.token_ids)).digest()
