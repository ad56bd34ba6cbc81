"""Mirrors a vLLM or SGLang instance's prefix cache from the KV events that it publishes over ZeroMQ.

This is the fallback for engines without a feed (``mirrors.feed``), because events have no snapshot.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
import uuid
from collections.abc import Sequence
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from kvferry.common.supervisor import restarting
from kvferry.router.backends.proxy.mirrors.published import PublishedEvents
from kvferry.router.fleet.engine_cache import EngineCache
from kvferry.security import is_loopback

if TYPE_CHECKING:
    from zmq.asyncio import Socket

log = logging.getLogger(__name__)

_MAX_SOCKETS = 3 << 14  # A subscription takes one, and its monitor two.
_RECONNECT_SECONDS = 0.1
_RETRY_SECONDS = 30.0  # After events that cannot be read.
_HOST_TOPIC = "host="
# After a late start, most evictions are of unknown blocks, and only a scan shows that.
_SETTLE_SECONDS = 5.0
_MAX_CHEAP_SCAN_BLOCKS = 1024
_UNREACHABLE = "the port of its KV events is unreachable"
_UNREADABLE = "its KV events are malformed"


def resolve_endpoint(bound: str, url: str, topic: str = "") -> str:
    """Return where to reach a publisher of the instance at ``url``, or "".

    The publisher is on the instance's host, unless it is bound to a routable IP address or its topic is ``host=IP``.
    """
    parts = urlsplit(bound)
    host = urlsplit(url).hostname or ""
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
    """A subscription to one publisher, which keeps ``cache`` current. ``has_copies`` is that of ``EventReader``.

    Attributes:
        block_size: Tokens per hash, or 0 until the first block is stored.
        is_complete: No event was missed since the cache was last empty, so a block that is absent here is not cached.
        cleared_at: When the engine last dropped all blocks, and ``removed_at`` when it last evicted any.
        is_delayed: Changes can arrive late.
        refused_at: The start of the last attempt, if the engine did not serve the endpoint.
        fault: Why the cache cannot be followed now, as a clause about the instance. An idle engine is no fault.
    """

    is_delayed = False
    refused_at = -math.inf
    fault = ""

    def __init__(self, endpoint: str, cache: EngineCache, *, has_copies: bool = True) -> None:
        self.endpoint = endpoint
        self.block_size = 0
        self.is_complete = False
        self.cleared_at = self.removed_at = -math.inf
        self._cached = cache
        cache.has_events = True
        self.runs = cache.runs
        self.events = PublishedEvents(has_copies=has_copies)
        self._has_copies = has_copies
        self._settling: asyncio.TimerHandle | None = None
        self._task = asyncio.create_task(self._run())

    @property
    def is_working(self) -> bool:
        return self._cached.has_events and not self.fault

    def count_cached(self, hashes: Sequence[int]) -> int:
        """Return the number of leading blocks that are cached."""
        return self.runs.count_leading(hashes)

    def close(self) -> None:
        self._task.cancel()
        self._stop()

    @restarting("the mirroring of engines' caches")
    async def _run(self) -> None:
        try:
            await self._subscribe()
        except Exception:
            self._stop()  # Evictions are missed until the restart.
            raise

    async def _subscribe(self) -> None:
        import msgspec  # Imported on demand, because most routers never subscribe to KV events.
        import zmq.asyncio

        context = zmq.asyncio.Context.instance()
        context.set(zmq.MAX_SOCKETS, _MAX_SOCKETS)
        while True:
            self._cached.has_events = True  # This may be a restart.
            try:
                with context.socket(zmq.SUB) as socket:  # Closing it discards the queued events of an engine that has exited.
                    await self._read_until_disconnected(socket)
            except (zmq.ZMQError, msgspec.DecodeError, ValueError, LookupError, TypeError) as error:
                if self.fault != _UNREADABLE:
                    log.warning("cannot read the KV events at %s; using routing history instead: %r", self.endpoint, error)
                self.fault = _UNREADABLE
                self._stop()
                await asyncio.sleep(_RETRY_SECONDS)
            else:
                # A restarted engine publishes nothing until it gets a request, so its sequence numbers would come too late.
                self._clear(is_complete=False)
                self.fault = _UNREACHABLE
                await asyncio.sleep(_RECONNECT_SECONDS)

    async def _read_until_disconnected(self, socket: Socket) -> None:
        import zmq

        socket.linger = 0
        socket.ipv6 = "[" in self.endpoint
        # A subscriber never writes, so without probes it would wait forever for a host that has vanished.
        socket.tcp_keepalive = 1
        socket.tcp_keepalive_idle = 10
        socket.tcp_keepalive_intvl = 5
        socket.tcp_keepalive_cnt = 3
        socket.subscribe(b"")
        self.fault = self.fault or _UNREACHABLE
        changes = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
        with socket.get_monitor_socket(changes, f"inproc://{uuid.uuid4()}") as monitor:
            tasks = [asyncio.create_task(self._read_events(socket)), asyncio.create_task(self._await_disconnect(monitor))]
            try:
                socket.connect(self.endpoint)
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()
            finally:
                for task in tasks:
                    task.cancel()
                socket.disable_monitor()  # ZeroMQ's I/O thread would block on an event for a closed monitor.

    async def _await_disconnect(self, monitor: Socket) -> None:
        import zmq
        from zmq.utils.monitor import parse_monitor_message

        while parse_monitor_message(await monitor.recv_multipart())["event"] != zmq.EVENT_DISCONNECTED:
            if self.fault == _UNREACHABLE:
                self.fault = ""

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
            self._apply(*msgspec.msgpack.decode(payload)[1])
            self.fault = ""
            del payload  # Free a large batch now, because the next one may not arrive soon.
            await asyncio.sleep(0)  # Receiving does not yield while there is a backlog.

    def _stop(self) -> None:
        self._clear(is_complete=False)
        self.block_size = 0
        self._cached.has_events = False

    def _clear(self, *, is_complete: bool) -> None:
        if is_complete and len(self._cached):
            self.cleared_at = time.monotonic()
        self._cached.clear()
        self.is_complete = is_complete
        self.events = PublishedEvents(has_copies=self._has_copies)  # A restarted engine may have other blocks and groups.
        self.events.clear(is_complete=is_complete)

    def _apply(self, *batch: dict[str, Any]) -> None:
        events = self.events
        previous_tree = events.tree
        events.apply(batch, time.monotonic())
        if events.tree is not previous_tree:
            self._cached.clear()
        if 0 < self._cached.num_blocks < events.tree.num_blocks:
            events.tree.remove_survivors()
        self._finish_removals()
        self._copy_changes()
        self.is_complete = events.is_complete
        self.cleared_at = max(self.cleared_at, events.cleared_at)
        self.removed_at = max(self.removed_at, events.removed_at)
        if events.page_tokens:
            self.block_size = events.block_tokens
            self.runs.block_tokens = events.block_tokens
            self._cached.block_tokens = events.page_tokens

    def _finish_removals(self) -> None:
        tree = self.events.tree
        if self.events.is_complete or tree.num_blocks <= _MAX_CHEAP_SCAN_BLOCKS:
            tree.settle()
        elif not self._has_copies:  # A radix tree evicts only leaves.
            tree.discard_unsettled()
        elif not tree.is_settled and self._settling is None:
            self._settling = asyncio.get_running_loop().call_later(_SETTLE_SECONDS, self._settle)

    def _settle(self) -> None:
        self._settling = None
        self.events.tree.settle()
        self._copy_changes()

    def _copy_changes(self) -> None:
        tree = self.events.tree
        self.runs.update({key: tree.get_run(key) for key in tree.take_changed_keys()})
