"""Learns whether and how soon sessions send their next turns. Pure."""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from kvferry.router.estimates.caches import Eviction, find_continued
from kvferry.router.estimates.fits import Ratio
from kvferry.router.estimates.prefix_tree import Prefixes
from kvferry.router.scheduling.recent import RecentHashes

# Of exponentially distributed times, 95% are within this factor of their mean.
_SPREAD = 3
_MAX_TURNS = 8192


class Turn(NamedTuple):
    started_at: float
    ended_at: float
    num_tokens: float
    was_cold: bool


class Turns:
    """The turns of one model that have ended in this router. In the means, each weighs as much as its prompt.

    Attributes:
        return_share: The part of the cold requests after which the session has returned to this router. A request counts
            only once its next turn has arrived or is overdue.
        session_tokens: The length of the prompts that were continued.
    """

    def __init__(self) -> None:
        self.return_share = Ratio(0.0)
        self.session_tokens = Ratio(0.0)
        self._ended = RecentHashes[Turn](_MAX_TURNS)  # Those that have not been continued here, by their last hash.
        self._period = Ratio(0.0)  # From the start of a turn to the arrival of the next.
        self._pause = Ratio(0.0)  # The same from its end.
        self._awaited = OrderedDict[int, Turn]()  # The cold ones among them that do not count yet, oldest first.

    def add_end(self, prefixes: Prefixes, turn: Turn) -> None:
        last_key, _ = prefixes[-1]
        self._ended.current[last_key] = turn
        self._ended.trim()
        if turn.was_cold:
            self._awaited.setdefault(last_key, turn)
        self._count_overdue(turn.ended_at)

    def add_arrival(self, prefixes: Prefixes, refill_seconds: float, now: float) -> None:
        """Count a request as a return if it continues a turn after a short pause.

        Room is kept for several mean pauses, also for the sessions that have ended. If an instance can recompute its whole cache
        in that time, which takes ``refill_seconds``, keeping the room serves fewer turns than using it for other responses.
        """
        if (found := self._pop_earlier(prefixes)) is None:
            return
        last_key, earlier = found
        if _SPREAD * (now - earlier.ended_at) >= refill_seconds:
            return
        weight = earlier.num_tokens
        self._period.add(weight * (now - earlier.started_at), weight)
        self._pause.add(weight * (now - earlier.ended_at), weight)
        self.session_tokens.add(weight * earlier.num_tokens, weight)
        if self._awaited.pop(last_key, None):
            self.return_share.add(weight, weight)
        elif earlier.was_cold:
            self.return_share.credit(weight)

    def may_return(self, victim: Eviction, now: float) -> bool:
        """Return whether the next turn of a cached prompt is not yet overdue. Only the start of another router's is known."""
        turn = self._ended.get(victim.last_key)
        if turn and turn.ended_at >= victim.used_at and now - turn.ended_at > _SPREAD * self._pause.value:
            return False
        return now - victim.used_at < _SPREAD * self._period.value

    def _count_overdue(self, now: float) -> None:
        while self._awaited:
            last_key, oldest = next(iter(self._awaited.items()))
            if now - oldest.ended_at < _SPREAD * self._pause.value and len(self._awaited) <= _MAX_TURNS:
                break
            del self._awaited[last_key]
            self.return_share.add(0.0, oldest.num_tokens)

    def _pop_earlier(self, prefixes: Prefixes) -> tuple[int, Turn] | None:
        for turns in (self._ended.current, self._ended.previous):
            if (key := find_continued(prefixes, turns)) is not None:
                return key, turns.pop(key)
        return None
