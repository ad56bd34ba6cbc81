"""The pairs that any router has taken out of service for a fixed time, such as after an audit's finding."""

from __future__ import annotations

from msgspec import Struct

from kvferry.errors import KvferryError, PeerUnavailableError, Stage, Where
from kvferry.router.fleet.instances import Pair
from kvferry.router.fleet.registry import Registry
from kvferry.router.shared.state import HOUR, SharedState

_MAX_SUSPENSIONS = 4096


class _Suspension(Struct):
    pair: tuple[str, str]
    what: str
    why: str = ""
    hint: str = ""

    def build_error(self, pair: Pair) -> KvferryError:
        return PeerUnavailableError(self.what, where=Where(Stage.HANDOFF, str(pair)), why=self.why, hint=self.hint)


class Suspensions:
    """A suspended pair is suspect in ``registry``, and its probes fail until the suspension ends."""

    def __init__(self, shared: SharedState, registry: Registry) -> None:
        self._topic = shared.add_topic("suspensions", _Suspension, HOUR, _MAX_SUSPENSIONS)
        self._registry = registry

    def add(self, pair: Pair, error: KvferryError, seconds: float) -> None:
        """Suspend a pair for at least ``seconds``. Each cause has its own entry, so a short one never replaces a long one."""
        key = f"{pair} {error.what}"
        if self._topic.get(key) is None or self._topic.get_seconds_left(key) < seconds:
            self._topic.put(key, _Suspension(pair.key, error.what, error.why, error.hint), seconds=seconds)

    def check(self, pair: Pair) -> None:
        """Raise the cause of a pair's longest suspension, if it has one."""
        if pair.is_aggregated:
            return
        found = {key: each for key, each in self._topic.read().items() if each.pair == pair.key}
        if found:
            raise found[max(found, key=self._topic.get_seconds_left)].build_error(pair)

    def lift(self, name: str | None) -> int:
        """End the suspensions of one instance's pairs, or of all, and return the number of pairs."""
        pairs = set()
        for key, suspension in self._topic.read().items():
            if name is None or name in suspension.pair:
                self._topic.remove(key)
                pairs.add(suspension.pair)
        return len(pairs)

    def apply(self, now: float) -> None:
        """Take the suspended pairs out of service. Call this when suspensions or instances may have arrived."""
        for suspension in self._topic.read().values():
            prefill, decode = map(self._registry.records.get, suspension.pair)
            if prefill and decode and not self._registry.is_blocked(suspension.pair):
                pair = Pair(prefill.instance, decode.instance)
                self._registry.pair_failed(pair, suspension.build_error(pair), now)
