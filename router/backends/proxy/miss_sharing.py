"""Carries the notes of :mod:`kvferry.router.misses.history` between routers, through a stream in the directory.

A router that starts reads the whole stream, and so also knows the prompts of its predecessors.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from contextlib import suppress
from functools import partial

import msgspec

from kvferry.clock import Clock
from kvferry.common.supervisor import restarting, surviving
from kvferry.errors import ConfigError
from kvferry.kvstore.directory import Directory
from kvferry.router.misses.history import Note, PromptHistory
from kvferry.router.shared.cipher import Cipher
from kvferry.router.shared.state import DAY, SharedState
from kvferry.router.shared.stream_keys import PROMPTS_KEY
from kvferry.router.shared.streams import Pump, Stream, open_stream

_MAX_STREAM_BYTES = 16 << 20
_MAX_BATCHES = 10_000
_MAX_BATCH_BYTES = 32 << 10
_MAX_ROUTERS = 1024
_SEED_SECONDS = 3650 * DAY


class _Batch(msgspec.Struct):
    router: str
    number: int
    seed: int
    notes: list[Note]
    encrypted_notes: bytes = b""  # Replaces ``notes`` if the router has a secret.


_decode = msgspec.msgpack.Decoder(_Batch).decode
_decode_notes = msgspec.msgpack.Decoder(list[Note]).decode


class PromptExchange:
    """One router's end of the stream. Create it before the first exchange of the shared state, which brings the fleet's seed."""

    def __init__(self, *, cipher: Cipher, clock: Clock, directory: Directory, shared: SharedState) -> None:
        self.history = PromptHistory(secrets.randbits(64))
        self._cipher = cipher
        self._directory = directory
        self._shared = shared
        self._last_numbers: dict[str, int] = {}  # By router.
        self._num_batches = 0
        self._mean_bytes = _MAX_STREAM_BYTES / _MAX_BATCHES
        self._pump = Pump(clock, shared.faults)
        self._has_synced = asyncio.Event()
        self._seeds = self._shared.add_topic("prompt_seeds", int, _SEED_SECONDS, 1)
        # The version decreases with time, so the oldest router's seed wins.
        self._seeds.put("seed", self.history.seed, version=(1 << 44) - time.time_ns() // 1_000_000)
        self._shared.subscribers.append(self._adopt_seed)

    async def run(self) -> None:
        """Send and receive until cancelled. An embedded directory has only one router."""
        stream = open_stream(self._directory, PROMPTS_KEY)
        if stream is None:
            return
        has_notes = asyncio.Event()
        self.history.on_note = has_notes.set
        try:
            async with asyncio.TaskGroup() as tasks:
                _ = tasks.create_task(self._receive(stream))
                await self._send(stream, has_notes)
        finally:
            self.history.on_note = None

    def _adopt_seed(self) -> None:
        seed = self._seeds.get("seed")
        if seed is not None and seed >= 0:
            self.history.seed = seed
        self._has_synced.set()

    @restarting("the sending of prompt hashes")
    async def _send(self, stream: Stream, has_notes: asyncio.Event) -> None:
        await self._pump.send(partial(self._append_next, stream, has_notes), "send the causes of cache misses to other routers")

    async def _append_next(self, stream: Stream, has_notes: asyncio.Event) -> None:
        await has_notes.wait()  # A note is sent at once, because the next turn may follow within milliseconds.
        has_notes.clear()
        batches = []
        while notes := self.history.take_notes(_MAX_BATCH_BYTES, self._shared.to_fleet_time(0)):
            self._num_batches += 1
            with suppress(OverflowError, UnicodeEncodeError):  # Engines and clients supply the counts and names.
                batches.append(self._encode(_Batch(self._shared.router_id, self._num_batches, self.history.seed, notes)))
        for batch in batches:
            self._mean_bytes += (len(batch) - self._mean_bytes) / 64
            stream.max_entries = min(_MAX_BATCHES, int(_MAX_STREAM_BYTES / self._mean_bytes))
            await stream.append(batch)

    def _encode(self, batch: _Batch) -> bytes:
        if self._cipher.has_secret:
            batch.encrypted_notes = self._cipher.encrypt(msgspec.msgpack.encode(batch.notes))
            batch.notes = []
        return msgspec.msgpack.encode(batch)

    @restarting("the reading of other routers' prompt hashes")
    async def _receive(self, stream: Stream) -> None:
        await self._has_synced.wait()
        await self._pump.receive(stream, self._read_entry, "read other routers' causes of cache misses")

    async def _read_entry(self, data: bytes, **_: bool) -> None:
        # FlightExchange reports a different secret.
        with surviving("the reading of other routers' prompt hashes"), suppress(msgspec.DecodeError, ValueError, ConfigError):
            self._apply(_decode(data))
        await asyncio.sleep(0)

    def _apply(self, batch: _Batch) -> None:
        is_new = batch.router != self._shared.router_id and batch.number > self._last_numbers.get(batch.router, 0)
        if not is_new or batch.seed != self.history.seed:
            return
        self._last_numbers[batch.router] = batch.number
        if len(self._last_numbers) > _MAX_ROUTERS:
            del self._last_numbers[next(iter(self._last_numbers))]
        if batch.encrypted_notes:
            batch.notes = _decode_notes(self._cipher.decrypt(batch.encrypted_notes))
        for note in batch.notes:
            self.history.receive(batch.router, note, self._shared.to_fleet_time(0))
