"""Says what each sidecar must know, from the calls of clients and the messages on the network alone."""

from __future__ import annotations

from collections import defaultdict
from struct import Struct
from typing import NamedTuple

_ROW = Struct("<16sq")
_NO_DOUBT = 2  # A sidecar that starts empty doubts only values without a stamp.


class Change(NamedTuple):
    head: bytes
    stamp: int
    is_delete: bool
    author: str


class Oracle:
    """Each change has a key of its own, so none replaces another."""

    def __init__(self):
        self.changes = []
        self._told = defaultdict(set)  # For each host, the changes that it has made or has been sent, in any life.
        self._first_stamp = {}  # For each host, the stamp of its first put. It holds no older value.

    def note_change(self, change):
        self.changes.append(change)
        self._told[change.author].add((change.head, change.stamp))
        if not change.is_delete:
            self._first_stamp.setdefault(change.author, change.stamp)

    def note_delivery(self, sidecar, update):
        self._told[sidecar.name].update(_ROW.iter_unpack(update.puts + update.deletes + update.late))

    def list_known(self, group):
        """Return the changes that any sidecar in ``group`` has in its logs now."""
        heads = [change.head for change in self.changes]
        is_known = [False] * len(heads)
        for sidecar in group:
            is_known = list(map(max, is_known, map(bool, sidecar.order.find_changes(heads))))
        return [change for change, known in zip(self.changes, is_known, strict=True) if known]

    def find_unknown(self, sidecar, changes):
        """Return a change that is not in the sidecar's logs, or None. Use this only while the logs have forgotten nothing."""
        stamps = sidecar.order.find_changes([change.head for change in changes])
        return next((change for change, stamp in zip(changes, stamps, strict=True) if stamp != change.stamp), None)

    def find_unnoticed(self, sidecar, authors):
        """Return a change by one of ``authors`` that the sidecar has neither been sent nor counts as missed, or None."""
        for change in self._list_untold(sidecar):
            log = sidecar.order.deletes if change.is_delete else sidecar.order.puts
            is_relevant = change.stamp > self._first_stamp.get(sidecar.name, change.stamp)
            if change.author in authors and is_relevant and log.missed < change.stamp:
                return change
        return None

    def has_needless_doubt(self, sidecar):
        """Return whether the sidecar counts changes as missed, although it has been sent all since its first put."""
        first_stamp = self._first_stamp.get(sidecar.name)
        if first_stamp is None or any(change.stamp > first_stamp for change in self._list_untold(sidecar)):
            return False
        return any(log.missed > max(first_stamp, _NO_DOUBT) for log in sidecar.order.logs)

    def _list_untold(self, sidecar):
        told = self._told[sidecar.name]
        return [change for change in self.changes if (change.head, change.stamp) not in told]
