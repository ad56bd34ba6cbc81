"""Keeps a router's topics equal to those of the others, by exchanging changes with the directory in the background."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
import uuid
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar

from kvferry.clock import Clock, SystemClock
from kvferry.common.redact import redact
from kvferry.common.supervisor import report_failure, restarting, surviving
from kvferry.errors import KvferryError
from kvferry.router.shared.faults import DirectoryFaults
from kvferry.router.shared.saved import SavedTopics
from kvferry.router.shared.topics import Change, Topic

log = logging.getLogger(__name__)

T = TypeVar("T")

HOUR = 3600.0
DAY = 24 * HOUR
MAX_CHANGES = 64
"""The most entries in either direction of one exchange, which keeps it short for both the router and the directory."""
SPREAD_SECONDS = 1.0
"""Other routers have read a change after this time."""

_SYNC_SECONDS = 0.5
# How long an admin call, a start or a stop waits for the directory and for other routers.
_WAIT_SECONDS = 1.5
_WAIT_POLL_SECONDS = 0.1


class Position(NamedTuple):
    """How far a router has read the directory's numbered changes. ``epoch`` changes when the directory loses data."""

    epoch: bytes = b""
    number: int = 0


class Page(NamedTuple):
    """The changes up to ``position``. ``time`` is the directory's, in Unix seconds."""

    changes: Sequence[Change]
    position: Position
    has_more: bool
    time: float


class Store(Protocol):
    async def exchange(self, changes: Sequence[Change], after: Position) -> Page:
        """Store the changes whose versions are new, and return other routers' changes. Raises KvferryError."""


class SharedState:
    """One router's topics. Without a ``store`` they work alike, but stay in this process.

    Attributes:
        router_id: Unique to this process. Those of older routers sort first.
        publishers: Called before each exchange, to put what has changed.
        subscribers: Called after each exchange, even one that has failed, because entries still expire.
        faults: What keeps this router from sharing anything through the directory.
    """

    def __init__(self, clock: Clock | None = None, store: Store | None = None) -> None:
        self.router_id = f"{time.time_ns():016x}{uuid.uuid4().hex[:8]}"
        self.publishers: list[Callable[[], None]] = []
        self.subscribers: list[Callable[[], None]] = []
        self._now = (clock or SystemClock()).now
        self.faults = DirectoryFaults(self._now)
        self._store = store
        self._topics: dict[str, Topic[Any]] = {}
        self._durable: list[Topic[Any]] = []
        self._saved: SavedTopics | None = None
        self._position = Position()
        self._clock_offset = time.time() - self._now()
        self._connected_at = math.inf
        self._has_failed = False
        self._lock = asyncio.Lock()

    @property
    def is_alone(self) -> bool:
        """Whether no other router can share this state."""
        return self._store is None

    def add_topic(self, name: str, kind: type[T], seconds: float, max_entries: int, *, trims_by_key: bool = False) -> Topic[T]:
        """Create a :class:`Topic`. Do so before the first exchange."""
        topic = Topic(name, kind, self._now, seconds, max_entries, trims_by_key=trims_by_key)
        if self._store is not None:
            topic.repeat_all()
        self._topics[name] = topic
        return topic

    def add_durable_topic(self, name: str, kind: type[T], seconds: float, max_entries: int) -> Topic[T]:
        """Create a topic that :meth:`restore` also keeps across restarts."""
        topic = self.add_topic(name, kind, seconds, max_entries)
        self._durable.append(topic)
        return topic

    def restore(self, saved: SavedTopics) -> None:
        """Read the durable topics, and from now on save them with each exchange. Raises ConfigError."""
        for topic in self._durable:
            saved.restore(topic)
        self._saved = saved

    def to_fleet_time(self, moment: float) -> float:
        """Convert a time on the router's clock to Unix seconds on the directory's, which all routers agree on."""
        return moment + self._clock_offset

    def has_been_connected(self, seconds: float) -> bool:
        """Return whether the directory has been reachable and has kept its data for that long."""
        return self._now() - self._connected_at >= seconds

    @restarting("state sharing")
    async def run(self) -> None:
        """Exchange changes until cancelled."""
        while True:
            await self._sync()
            await asyncio.sleep(_SYNC_SECONDS)

    async def sync_now(self) -> None:
        """Exchange changes at once, unless the directory is down or slow. This is not for a request's path."""
        if not self._has_failed:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_WAIT_SECONDS):
                    await self._sync()

    async def flush(self) -> bool:
        """Exchange changes at once, and return whether the directory now has all of this router's."""
        await self._sync()
        if not self._has_failed:
            await self._sync()  # What has arrived may have caused further changes.
        return not self._has_failed

    async def wait_for(self, has_arrived: Callable[[], object]) -> None:
        """Wait briefly for something that another router may have only just written."""
        deadline = self._now() + _WAIT_SECONDS
        while self.has_been_connected(0) and self._now() < deadline and not has_arrived():  # noqa: ASYNC110
            await asyncio.sleep(_WAIT_POLL_SECONDS)

    async def _sync(self) -> None:
        async with self._lock:
            if self._store is not None:
                _call_each(self.publishers)
                await self._exchange_all(self._store)
                _call_each(self.subscribers)
            for topic in self._topics.values():
                topic.trim()
            if self._saved is not None:
                for topic in self._durable:
                    await self._saved.save(topic)

    async def _exchange_all(self, store: Store) -> None:
        try:
            while await self._exchange(store):
                pass
        except Exception as error:  # noqa: BLE001 - The router keeps serving with its local copy.
            if isinstance(error, KvferryError):
                if not self._has_failed:
                    log.warning("cannot share state with other routers: %s", redact(str(error)))
                self.faults.note("share its state with other routers", error)
            else:
                report_failure("state sharing", error)
            self._has_failed = True
            self._connected_at = math.inf
        else:
            self._has_failed = False
            self._connected_at = min(self._connected_at, self._now())

    async def _exchange(self, store: Store) -> bool:
        """Make one round trip, and return whether another one is needed."""
        sent = self._take_unsent()
        try:
            page = await store.exchange(sent, self._position)
        except BaseException:
            for change in sent:
                if (unsent := self._topics[change.topic].unsent) is not None:
                    unsent.add(change.key)
            raise
        has_lost_data = self._position.epoch not in (b"", page.position.epoch)
        if has_lost_data:
            self._connected_at = math.inf
            for topic in self._topics.values():
                topic.repeat_all()
        self._position = page.position
        self._clock_offset = page.time - self._now()
        for change in page.changes:
            if change.topic in self._topics:  # A router of a later release may send unknown topics.
                self._topics[change.topic].receive(change)
        return page.has_more or has_lost_data or len(sent) == MAX_CHANGES

    def _take_unsent(self) -> list[Change]:
        changes: list[Change] = []
        for topic in self._topics.values():
            while topic.unsent and len(changes) < MAX_CHANGES:
                changes.append(topic.describe(topic.unsent.pop()))
        return changes


def _call_each(callbacks: Sequence[Callable[[], None]]) -> None:
    for callback in callbacks:
        with surviving("state sharing"):
            callback()
