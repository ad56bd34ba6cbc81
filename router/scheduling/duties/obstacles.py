"""Finds the instances of a pool that must decode whatever the load is, because their hand-offs cannot work. Pure.

With the duty to prefill, such an instance would be idle, or would compute prompts that their decode instances compute again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from kvferry.common.backoff import double_delay
from kvferry.common.protocol.features import OptionalFeature
from kvferry.router.fleet.records import Record
from kvferry.types import Role

_NEEDED_FEATURES = (OptionalFeature.HANDOFFS, OptionalFeature.KV_LOADS, OptionalFeature.WEIGHT_IDENTITY)
# A suspension can be as short as 3 s, after which clients' requests test the pair. The duty changes less often than that.
_MIN_HOLD_SECONDS = 15.0
_MAX_HOLD_SECONDS = 240.0


def explain_isolation(record: Record) -> str:
    """Return why an instance can take part in no hand-off, or nothing if it can."""
    for off in record.features_off:
        if off.feature in _NEEDED_FEATURES:
            return f"It cannot hand off KV, because {off.reason}."
    return "" if record.keeps_kv else "It keeps no KV for hand-offs, as without a KV connector or a sidecar."


class Stranded:
    """The instances of one pool whose pairs with all decoding instances are suspended, or were a moment ago."""

    def __init__(self) -> None:
        self._holds: dict[Record, tuple[float, float]] = {}  # The length and the end of each one's time as a decode instance.

    def find(
        self, records: Sequence[Record], duties: Mapping[Record, Role], is_blocked: Callable[[tuple[str, str]], bool], now: float
    ) -> list[Record]:
        """Return those that should not have the duty to prefill. Each of them is a receiver for the later ones."""
        self._holds = {each: hold for each, hold in self._holds.items() if now < hold[1] + _MAX_HOLD_SECONDS}
        receivers = [each.instance.name for each in records if duties.get(each, each.instance.role).decodes]
        found = []
        for record, duty in duties.items():
            if duty is not Role.PREFILL:
                continue
            name = record.instance.name
            seconds, until = self._holds.get(record, (0.0, now))
            if now >= until and all(is_blocked((name, receiver)) for receiver in receivers):
                seconds = double_delay(seconds, _MIN_HOLD_SECONDS, _MAX_HOLD_SECONDS)
                until = now + seconds
                self._holds[record] = seconds, until
            if now < until:
                found.append(record)
                receivers.append(name)
        return found
