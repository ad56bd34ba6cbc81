"""Mirrors a vLLM or SGLang instance's prefix cache from the KV events that it publishes over ZeroMQ."""

from __future__ import annotations

import asyncio
import logging
import math
import time
import uuid
from bisect import bisect_left
from collections.abc import Sequence
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from kvferry.keys import Namespace
from kvferry.router.fleet.engine_cache import EngineCache, hash_blocks
from kvferry.security import is_loopback

if TYPE_CHECKING:
    from zmq.asyncio import Socket

__all__ = ["CacheMirror", "resolve_endpoint"]

log = logging.getLogger(__name__)

_MAX_SOCKETS = 3 << 14  # A subscription takes one, and its monitor two.
_RECONNECT_SECONDS = 0.1
_HOST_TOPIC = "host="
_FULL_ATTENTION = ("full_attention", "mla_attention", "sink_full_attention")


def resolve_endpoint(bound: str, url: str, topic: str = "") -> str:
    """Return where to reach a publisher of the instance at ``url``, or "".

    The publisher is on the instance's host, unless it is bound to a routable IP address or its topic is ``host=IP``.
    """
    parts, host = urlsplit(bound), urlsplit(url).hostname or ""
    if parts.scheme == "tcp":
        named = topic.removeprefix(_HOST_TOPIC) if topic.startswith(_HOST_TOPIC) else ""
        host = next(filter(_is_routable, (parts.hostname or "", named)), host)
    host = f"[{host}]" if ":" in host else host
    if parts.scheme == "ipc":
        return bound if is_loopback(f"{host}:0") else ""
    return f"tcp://{host}:{parts.port}" if parts.port else ""


def _is_routable(host: str) -> bool:
    try:
        address = ip_address(host)
    except ValueError:
        return False
    return not (address.is_unspecified or address.is_loopback or address.is_link_local)


class CacheMirror:
    """A subscription to one publisher, which keeps ``cache`` current.

    Attributes:
        block_size: Tokens per block, or 0 until the first block is stored.
        is_complete: No event was missed since the cache was last empty, so a block that is absent here is not cached.
        cleared_at: When the engine last dropped all blocks, and ``removed_at`` when it last evicted any.
        is_delayed: Changes arrive some seconds late.
    """

    is_delayed = False

    def __init__(self, endpoint: str, cache: EngineCache) -> None:
        self.endpoint = endpoint
        self.block_size = 0
        self.is_complete = self._has_all_events = False
        self.cleared_at = self.removed_at = -math.inf
        self._cached, cache.has_events = cache, True
        self._group: int | None = None  # the first KV cache group with full attention; group 0 stands in until it is seen
        self._task = asyncio.create_task(self._subscribe())

    def count_cached(self, hashes: Sequence[int]) -> int:
        """Return the number of leading blocks that are cached. Engines evict a sequence from its end."""
        return bisect_left(hashes, True, key=lambda each: each not in self._cached)

    def close(self) -> None:
        self._task.cancel()
        self._stop()

    async def _subscribe(self) -> None:
        import msgspec  # Most routers never need these two.
        import zmq.asyncio

        context = zmq.asyncio.Context.instance()
        context.set(zmq.MAX_SOCKETS, _MAX_SOCKETS)
        try:
            while True:
                with context.socket(zmq.SUB) as socket:  # Closing it discards the queued events of an engine that has exited.
                    await self._read_until_disconnected(socket)
                # A restarted engine publishes nothing until it gets a request, so its sequence numbers would come too late.
                self._clear(is_complete=False)
                await asyncio.sleep(_RECONNECT_SECONDS)
        except (zmq.ZMQError, msgspec.DecodeError, ValueError, LookupError, TypeError) as error:
            log.warning("cannot read the KV events at %s; using routing history instead: %r", self.endpoint, error)
            self._stop()

    async def _read_until_disconnected(self, socket: Socket) -> None:
        import zmq

        socket.linger, socket.ipv6 = 0, "[" in self.endpoint
        # A subscriber never writes, so without probes it would wait forever for a host that has vanished.
        socket.tcp_keepalive, socket.tcp_keepalive_idle, socket.tcp_keepalive_intvl, socket.tcp_keepalive_cnt = 1, 10, 5, 3
        socket.subscribe(b"")
        with socket.get_monitor_socket(zmq.EVENT_DISCONNECTED, f"inproc://{uuid.uuid4()}") as disconnects:
            reading = asyncio.create_task(self._read_events(socket))
            try:
                socket.connect(self.endpoint)
                await asyncio.wait([reading, asyncio.ensure_future(disconnects.poll())], return_when=asyncio.FIRST_COMPLETED)
                if reading.done():
                    reading.result()
            finally:
                reading.cancel()
                socket.disable_monitor()  # ZeroMQ's I/O thread would block on an event for a closed monitor.

    async def _read_events(self, socket: Socket) -> None:
        import msgspec

        expected = 0
        while True:
            _, raw_sequence, payload = await socket.recv_multipart()
            if self._task.cancelling():  # The cache may already belong to another subscription.
                return
            sequence = int.from_bytes(raw_sequence)
            if sequence == 0 and self.block_size:
                self.cleared_at = time.monotonic()
            if sequence == 0 or sequence != expected:  # The engine restarted, or evictions may have been missed.
                self._clear(is_complete=sequence == 0)
            expected = sequence + 1
            for event in msgspec.msgpack.decode(payload)[1]:
                self._apply(event)
            await asyncio.sleep(0)  # Receiving does not yield while there is a backlog.

    def _stop(self) -> None:
        self._clear(is_complete=False)
        self.block_size, self._cached.has_events = 0, False

    def _clear(self, *, is_complete: bool) -> None:
        if is_complete and len(self._cached):
            self.cleared_at = time.monotonic()
        self._cached.clear()
        self.is_complete = self._has_all_events = is_complete
        self._group = None

    def _apply(self, event: dict[str, Any]) -> None:
        if event["type"] == "BlockRemoved":  # Of any tier or group, such as a recurrent state.
            self.removed_at = time.monotonic()
        group, is_local = event.get("group_idx") or 0, event.get("medium") in ("GPU", None)
        if self._group is None and is_local and event.get("kv_cache_spec_kind") in _FULL_ATTENTION:
            self._group = group
            if group:  # Windows and recurrent states skip blocks, so drop what they have shown.
                self._cached.clear()
                self.is_complete = self._has_all_events
        if event["type"] == "AllBlocksCleared":
            self._clear(is_complete=True)
        elif not is_local or group != (self._group or 0):
            return  # Engines call their own cache "GPU" on every device. The directory covers KV stores.
        elif event["type"] == "BlockRemoved":
            self._cached.remove(event["block_hashes"])
        elif event["type"] == "BlockStored":
            self.block_size, previous = event["block_size"], event["parent_block_hash"]
            # The extra keys of a prompt's first block are its adapter name and its cache salt. SGLang has fields for them.
            named = [event[name] for name in ("lora_name", "cache_salt") if event.get(name)]
            extra_keys = (event.get("extra_keys") or [None])[0] or named
            scope = tuple(map(str, extra_keys))
            parent = scope if previous is None else self._cached.translate(previous)
            if (tokens := event["token_ids"]) and isinstance(tokens[0], list):  # With EAGLE, SGLang pairs each with the next.
                tokens = [pair[0] for pair in tokens]
            hashes = [] if parent is None else hash_blocks(parent, tokens, self.block_size)
            if parent is None or len(hashes) != len(event["block_hashes"]):  # Sliding-window layers skip blocks.
                self.is_complete = False
            else:
                salts = [each for each in extra_keys[bool(event.get("lora_name")) :] if isinstance(each, str)]
                namespace = self._cached.get_namespace(parent) if isinstance(parent, int) else "".join(salts[-1:])
                self._cached.block_tokens = self.block_size
                self._cached.add(event["block_hashes"], hashes, Namespace(namespace or ""), time.monotonic())
