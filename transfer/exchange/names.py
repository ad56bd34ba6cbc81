"""Remembers the names of hand-offs that have ended, or that a decode rank has requested before they were offered.

Pure (no I/O).
"""

from __future__ import annotations

from typing import Any

from kvferry.errors import KvferryError
from kvferry.transfer.exchange.messages import Expected
from kvferry.transfer.exchange.reading import make_ended_error
from kvferry.types import RequestId

_MAX_NAMES = 4096


class Names:
    """Tracks which hand-offs of a prefill rank have recently ended or been requested, by request ID (their name).

    The prefill rank can ask to be notified when a decode rank requests a hand-off. The methods return these notifications as
    ``Expected`` messages, which the caller must send to the prefill rank.
    """

    def __init__(self) -> None:
        # Maps the name of each ended hand-off to whether a new hand-off with that name must be refused, for example because the
        # decode rank has already cancelled it.
        self._ended: dict[RequestId, bool] = {}
        self._causes: dict[RequestId, KvferryError] = {}
        self._notes: dict[RequestId, bytes] = {}
        self._expected: set[RequestId] = set()

    def has_ended(self, name: RequestId) -> bool:
        return name in self._ended

    def keep_cause(self, name: RequestId, error: KvferryError) -> None:
        """Remember why a hand-off has failed, so that decode ranks whose requests arrive later can be told the cause."""
        _put_bounded(self._causes, name, error)

    def get_cause(self, name: RequestId) -> KvferryError | None:
        return self._causes.get(name)

    def admit(self, name: RequestId, *, is_unique: bool, is_repeat: bool = False) -> bool:
        """Return whether the prefill rank may start the hand-off with the ID ``name``. It may not if that ID was cancelled.

        Args:
            is_unique: Whether the engine never reuses IDs. If so, a cancelled ID stays refused. Otherwise it is refused only
                once.
            is_repeat: Whether the prefill is restarting after preemption. If so, it is also refused if its first hand-off has
                ended.
        """
        if is_repeat and name in self._ended:
            return False
        self._notes.pop(name, None)
        self._causes.pop(name, None)
        is_refused = self._ended.pop(name, False)
        if is_refused:
            self._ended[name] = is_unique
        return not is_refused

    def end(self, name: RequestId, *, blocks_offers: bool) -> list[Expected]:
        self._notes.pop(name, None)
        _put_bounded(self._ended, name, blocks_offers)
        return self._answer(name) if self._expected else []

    def add_note(self, name: RequestId, note: bytes) -> list[Expected]:
        if name not in self._ended and name not in self._notes:
            _put_bounded(self._notes, name, note)
        return self._answer(name)

    def expect(self, name: RequestId) -> list[Expected]:
        self._expected.add(name)
        return self._answer(name)

    def _answer(self, name: RequestId) -> list[Expected]:
        if name not in self._expected or not (name in self._notes or name in self._ended):
            return []
        self._expected.remove(name)
        if name in self._notes:
            return [Expected(name, self._notes.pop(name))]
        return [Expected(name, error=make_ended_error(name))]


def _put_bounded(table: dict[RequestId, Any], name: RequestId, value: object) -> None:
    table[name] = value
    if len(table) > _MAX_NAMES:
        del table[next(iter(table))]
