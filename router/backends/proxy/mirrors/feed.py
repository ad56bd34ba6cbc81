"""Mirrors one rank's prefix cache from the feed of a vLLM or SGLang (:mod:`kvferry.common.protocol.cache_runs`)."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from weakref import WeakKeyDictionary

import msgspec

from kvferry.clock import Clock
from kvferry.common.protocol.cache_runs import HEARTBEAT_SECONDS, LENGTH, PATH, Update
from kvferry.errors import KvferryError
from kvferry.router.backends.proxy.client import Client, EngineCrashedError
from kvferry.router.backends.proxy.http.response import Response
from kvferry.router.backends.proxy.kv_events import CacheMirror
from kvferry.router.backends.proxy.mirrors.faults import EMPTY, describe_error, describe_status
from kvferry.router.fleet.engine_cache import EngineCache
from kvferry.router.fleet.registry import Registry
from kvferry.types import Role

log = logging.getLogger(__name__)

_SILENCE_SECONDS = 3 * HEARTBEAT_SECONDS
_MIN_RETRY_SECONDS = 0.1
_MAX_RETRY_SECONDS = 3.0
_MAX_FRAME_BYTES = 8 << 20
_LARGE_FRAME_BYTES = 32 << 10
_CONNECT_SPACING_SECONDS = 0.005
# The interval between a busy rank's updates grows with the fleet, so that all together send about this many a second.
_MAX_UPDATE_RATE = 1000
_MIN_INTERVAL_SECONDS = 0.025
_MAX_INTERVAL_SECONDS = 2.0
# A decode instance's cache changes with every step, and matters only for a later turn.
_DECODE_SLOWDOWN = 10

_decode = msgspec.msgpack.Decoder(Update).decode


class _Pacing:
    """Spreads the snapshots of a router's feeds over the iterations of its event loop."""

    def __init__(self) -> None:
        self.connecting = asyncio.Lock()
        self.applying = asyncio.Lock()


_pacings = WeakKeyDictionary[Registry, _Pacing]()


def list_feeds(num_ranks: int) -> list[str]:
    return [f"{PATH}?rank={rank}" for rank in range(max(1, num_ranks))]


class FeedMirror(CacheMirror):
    """One stream, which is opened again whenever it ends."""

    is_delayed = True

    def __init__(
        self, client: Client, role: Role, endpoint: str, cache: EngineCache, *, clock: Clock, registry: Registry
    ) -> None:
        super().__init__(endpoint, cache)
        cache.has_events = False
        self._client = client
        self._clock = clock
        self._registry = registry
        self._role = role
        self._pacing = _pacings.setdefault(registry, _Pacing())
        self._next_number = 0
        self._has_warned = False
        self._has_snapshot = False  # Of the current stream.
        self._breaks_midway = False  # A snapshot alone then does not show that the fault has ended.

    async def _subscribe(self) -> None:
        retry_seconds = _MIN_RETRY_SECONDS
        while True:
            async with self._pacing.connecting:
                await asyncio.sleep(_CONNECT_SPACING_SECONDS)
            self._next_number = 0
            self._has_snapshot = False
            started = self._clock.now()
            is_transient = await self._follow()
            if not (is_transient or self._next_number):
                self.refused_at = started
            retry_seconds = _MIN_RETRY_SECONDS if self._next_number else min(2 * retry_seconds, _MAX_RETRY_SECONDS)
            self._stop()
            await asyncio.sleep(retry_seconds)

    async def _follow(self) -> bool:
        """Read one stream. Return whether it failed for a reason that is unrelated to the feed."""
        path = f"{self.endpoint}&interval={self._choose_interval():.3f}"
        try:
            async with asyncio.timeout(_SILENCE_SECONDS) as deadline:
                with await self._client.open(path, self._client.key.get_headers()) as response:
                    if response.status != 200:
                        self.fault = describe_status(response.status)
                        return response.status in (401, 429)
                    await self._read_frames(response, deadline)
        except (KvferryError, EngineCrashedError) as error:
            self.fault = describe_error(error)
            self._breaks_midway = False
            return True
        except (TimeoutError, msgspec.DecodeError, ValueError) as error:  # A proxy may wait for the end of the response.
            if not self._has_warned:
                log.warning("cannot read the cache feed of %s: %r", self._client.name, error)
            self._has_warned = True
            self.fault = describe_error(error)
            self._breaks_midway = self._has_snapshot
            return False
        if not self._has_snapshot:
            self.fault = EMPTY
        return False

    def _choose_interval(self) -> float:
        records = self._registry.records
        num_ranks = len(records) * (records[self._client.name].num_ranks if self._client.name in records else 1)
        seconds = max(_MIN_INTERVAL_SECONDS, num_ranks / _MAX_UPDATE_RATE)
        return min(_MAX_INTERVAL_SECONDS, seconds if self._role.prefills else _DECODE_SLOWDOWN * seconds)

    async def _read_frames(self, response: Response, deadline: asyncio.Timeout) -> None:
        buffer = bytearray()
        while True:
            num_buffered = len(buffer)
            buffer += await response.read_part()  # A variable would keep a part of the snapshot while the stream is idle.
            if len(buffer) == num_buffered:
                return
            deadline.reschedule(asyncio.get_running_loop().time() + _SILENCE_SECONDS)
            while end := _find_frame_end(buffer):
                if end > _LARGE_FRAME_BYTES:
                    async with self._pacing.applying:
                        await asyncio.sleep(0)
                is_after_snapshot = self._has_snapshot
                if end > LENGTH.size:
                    self._apply_update(_decode(buffer[LENGTH.size : end]))
                elif self._next_number and not self._is_instance_ready():
                    # A server that embeds the engine may be waiting for this response to end, so that it can stop.
                    return
                if is_after_snapshot or (self._has_snapshot and not self._breaks_midway):
                    self.fault = ""
                del buffer[:end]

    def _is_instance_ready(self) -> bool:
        record = self._registry.records.get(self._client.name)
        return record is not None and record.is_ready

    def _apply_update(self, update: Update) -> None:
        cache = self._cached
        if update.number not in (0, self._next_number):
            raise ValueError(f"update {update.number} arrived instead of {self._next_number}")
        if not 0 <= update.page_tokens <= update.block_tokens < 1 << 24:
            raise ValueError(f"a block cannot have {update.block_tokens} tokens")
        if update.number == 0:
            cache.clear()
        self._next_number = update.number + 1
        offset = time.monotonic() - update.now
        cache.runs.update(update.runs)
        cache.runs.block_tokens = update.block_tokens
        cache.runs.clock_offset = offset
        cache.block_tokens = update.page_tokens or cache.block_tokens
        cache.has_events = True
        self.block_size = update.block_tokens
        self.is_complete = update.is_complete and not update.has_more
        self._has_snapshot |= not update.has_more
        self.refused_at = -math.inf
        self.cleared_at = update.cleared_at + offset
        self.removed_at = update.removed_at + offset


def _find_frame_end(buffer: bytearray) -> int:
    """Return the size of the first frame with its length, or 0 if it is incomplete."""
    if len(buffer) < LENGTH.size:
        return 0
    end: int = LENGTH.size + LENGTH.unpack_from(buffer)[0]
    if end > _MAX_FRAME_BYTES:
        raise ValueError(f"a frame cannot have {end} bytes")
    return end if len(buffer) >= end else 0
