"""Follows a prefix cache in the engine's scheduler, and tracks what each router has yet to receive. Not thread-safe."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import islice
from typing import Any

import msgspec

from kvferry.common.prefixes.mirror.events import EventReader, KvEvent
from kvferry.common.protocol.cache_runs import Update
from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.features import report_off

log = logging.getLogger(__name__)

# Limiting the size of an update bounds the time that it takes from an engine step, and from a router's event loop.
_MAX_RUNS_PER_UPDATE = 512
_MAX_SUBSCRIBERS = 256
# A subscriber that has not requested its next update for this long is forgotten. If it returns, it gets a snapshot.
_EXPIRY_SECONDS = 60.0

Reply = Callable[[bytes], None]


@dataclass(slots=True)
class _Subscriber:
    """A router's subscription to the cache feed.

    ``reply`` is set while it waits for an update. ``status`` has the ``is_complete`` and ``removed_at`` of its last update.
    """

    unsent_keys: set[int]
    number: int = 0
    reply: Reply | None = None
    replied_at: float = 0.0
    status: tuple[bool, float] | None = None


class FeedLog:
    """Mirrors one data-parallel rank's prefix cache for its subscribers. The arguments are those of :class:`EventReader`."""

    def __init__(self, *, has_copies: bool, group: int = 0) -> None:
        self._reader = EventReader(has_copies=has_copies, group=group)
        self._subscribers: dict[str, _Subscriber] = {}
        self._has_failed = False

    def apply(self, events: Iterable[Any]) -> None:
        """Apply the engine's event objects or their dictionaries, and reply to the subscribers that wait."""
        if self._has_failed:
            return
        tree = self._reader.tree
        try:
            self._reader.apply(map(_to_dict, events), time.monotonic())
            self._reader.tree.settle()
        except Exception as error:  # An error in the cache feed must not crash the engine.
            log.exception("cannot follow the prefix cache")
            self.turn_off(f"the engine's KV events caused a {type(error).__name__}")
        changed = self._reader.tree.take_changed_keys()
        for name, subscriber in list(self._subscribers.items()):
            if self._reader.tree is not tree:
                subscriber.number = 0
                subscriber.unsent_keys.clear()
            subscriber.unsent_keys |= changed
            if subscriber.reply is None and time.monotonic() - subscriber.replied_at > _EXPIRY_SECONDS:
                del self._subscribers[name]
            self._serve(subscriber)

    def request(self, name: str, reply: Reply) -> None:
        """Call ``reply`` with the next encoded :class:`Update` of a stream once there is one, or with b"" to end the stream."""
        subscriber = self._subscribers.pop(name, None) or _Subscriber(set(self._reader.tree.list_keys()))
        subscriber.reply = reply
        self._subscribers[name] = subscriber
        # The oldest subscriber is dropped, because an idle engine does not notice that routers have left.
        if len(self._subscribers) > _MAX_SUBSCRIBERS:
            oldest = self._subscribers.pop(next(iter(self._subscribers)))
            if oldest.reply is not None:
                oldest.reply(b"")
        self._serve(subscriber)

    def turn_off(self, reason: str) -> None:
        """End every stream from now on, so that routers use another source."""
        report_off(OptionalFeature.CACHE_FEED, reason)
        self._has_failed = True
        self._reader.clear(is_complete=False)

    def _serve(self, subscriber: _Subscriber) -> None:
        reader = self._reader
        reply = subscriber.reply
        status = (reader.is_complete, reader.removed_at)
        is_current = subscriber.number and not subscriber.unsent_keys and subscriber.status == status
        if reply is None or is_current:
            return
        keys = list(islice(subscriber.unsent_keys, _MAX_RUNS_PER_UPDATE))
        subscriber.unsent_keys.difference_update(keys)
        update = Update(
            number=subscriber.number,
            runs={key: reader.tree.get_run(key) for key in keys},
            block_tokens=reader.block_tokens,
            page_tokens=reader.page_tokens,
            has_more=bool(subscriber.unsent_keys),
            is_complete=reader.is_complete,
            now=time.monotonic(),
            cleared_at=reader.cleared_at,
            removed_at=reader.removed_at,
        )
        subscriber.number += 1
        subscriber.reply = None
        subscriber.replied_at = update.now
        subscriber.status = status
        reply(b"" if self._has_failed else msgspec.msgpack.encode(update))


def _to_dict(event: Any) -> KvEvent:
    if isinstance(event, dict):
        return event
    fields = msgspec.structs.asdict(event)
    fields["type"] = type(event).__name__
    return fields
