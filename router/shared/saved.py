"""Saves the operator's orders and the audit log in the state directory, for a router that shares no directory with others.

Instances keep copies of the orders too, but a model that is scaled to zero has none.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import msgspec

from kvferry.errors import ConfigError
from kvferry.router.shared.topics import Change, Topic
from kvferry.security.state import StateDirectory

log = logging.getLogger(__name__)


class _Entry(msgspec.Struct, frozen=True):
    key: str
    version: int
    expires_at: float  # In Unix seconds.
    data: bytes


class SavedTopics:
    """Keeps each topic in a file whose name starts with ``prefix``."""

    def __init__(self, state: StateDirectory, prefix: str) -> None:
        self._state = state
        self._prefix = prefix
        self._num_saved: dict[str, int] = {}
        self._writer = ThreadPoolExecutor(1, "saved-topics")  # One thread keeps the writes in order.
        self._has_failed = False

    def restore(self, topic: Topic[Any]) -> None:
        """Add the saved entries to a topic. Raises ConfigError if their file is damaged."""
        name = self._name_file(topic.name)
        entries = []
        try:
            entries = msgspec.json.decode(self._state.read(name) or "[]", type=list[_Entry])
        except ConfigError as error:  # A router needs no state directory unless it takes tokens.
            log.info("cannot read the saved %s: %s", topic.name, error)
        except msgspec.DecodeError as error:
            hint = "Delete it. If it had weights or adapters, repeat the latest update and the calls that have loaded them."
            raise ConfigError(f"{self._state.path / name} is damaged", why=str(error), hint=hint) from None
        now = time.time()
        for entry in entries:
            if entry.expires_at > now:
                topic.receive(Change(topic.name, entry.key, entry.version, entry.expires_at - now, entry.data))
        self._num_saved[topic.name] = topic.num_changes

    async def save(self, topic: Topic[Any]) -> None:
        """Write a topic if it has changed. After a failure, the next call tries again."""
        num_changes = topic.num_changes
        if num_changes == self._num_saved[topic.name]:
            return
        loop = asyncio.get_running_loop()
        try:
            await loop.run_in_executor(self._writer, self._write, topic.name, topic.describe_all(), time.time())
        except ConfigError as error:
            if not self._has_failed:
                log.warning("a restart will lose the audit log, and an absent model's wanted weights and adapters: %s", error)
            self._has_failed = True
        else:
            self._has_failed = False
            self._num_saved[topic.name] = num_changes

    def _write(self, topic: str, changes: Sequence[Change], now: float) -> None:
        entries = [_Entry(each.key, each.version, now + each.seconds, each.data) for each in changes]
        self._state.write(self._name_file(topic), msgspec.json.encode(entries).decode())

    def _name_file(self, topic: str) -> str:
        return f"{self._prefix}-{topic}.json"
