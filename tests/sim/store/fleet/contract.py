"""Says which data is dead, from the history of calls alone. It asks the product nothing.

1. A sidecar never returns anything older than a put or delete that it has acknowledged.
2. A delete, or a put that replaces a value which its sidecar has, returns only when the reachable holders have dropped the old
   one. Any other put reaches them within seconds, and until then, other sidecars' changes need not wait for its holder.
3. ``remove_all`` and an erase record a floor that covers the fleet. A sidecar that was away catches up.
4. A call that could not do all that has done the rest, and can be repeated.

A write is older than another if it ended before the other began. On different sidecars, a message must have had time to pass in
between. If those have not been in contact, more time must have passed than their clocks differ by.
"""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass, field

_LATENCY_SECONDS = 0.01
_SYNC_SECONDS = 1.5
_REPORT_SECONDS = 1.5
_LEASE_SECONDS = 3.0


@dataclass(eq=False)
class Item:
    """A value, or a chain of immutable blocks if it has ``tags``. ``model`` stands for the format of its pools."""

    tenant: str
    model: str
    name: str
    tags: list[int] = field(default_factory=list)
    writes: list[Write] = field(default_factory=list)

    def __str__(self):
        return f"{self.name} of {self.tenant}/{self.model}"


@dataclass(eq=False)
class Write:
    """A call that changes items.

    Attributes:
        kind: "put" (which replaces), "add" (which keeps what exists), "delete", "remove_all" or "erase".
        older: The writes that are certainly older.
        has_failed_drive: Its sidecar may have been unable to save it.
        reached: The pools that must have dropped what it replaces, by rule 2.
        awaited: The pools that had to drop ``outdated`` before it returned, by rule 2.
        is_unsaved: A holder's drive may have been unable to record that.
        was_copied: Another sidecar has read it.
        is_doubtful: Its sidecar may not have heard of an erase yet, and may then drop this too.
        has_left_log: Later puts have pushed it out of the change logs.
        is_forgotten: It left the change logs while a holder was away.
        doubted_by: The hosts that cannot tell whether a put which they have lost has replaced it.
    """

    kind: str
    host: str
    started_at: float
    tags: list[int] = field(default_factory=list)
    data: bytes | None = None
    ended_at: float = math.inf
    older: set[Write] = field(default_factory=set)
    has_failed_drive: bool = False
    reached: set = field(default_factory=set)
    awaited: set = field(default_factory=set)
    outdated: set[Write] = field(default_factory=set)
    is_unsaved: bool = False
    was_copied: bool = False
    is_doubtful: bool = False
    has_left_log: bool = False
    is_forgotten: bool = False
    doubted_by: set[str] = field(default_factory=set)

    def __str__(self):
        return f"the {self.kind} on {self.host} at {self.started_at:.4f}"

    @property
    def is_floor(self):
        return self.kind in ("remove_all", "erase")

    def may_be_unknown_to(self, host):
        """Return whether a pool of ``host`` that has no copy of this write may still return an absent holder's older one."""
        return self.is_forgotten and host != self.host


class Contract:
    """Hosts are given by name, and pools as a ``Place``."""

    def __init__(self, get_time, max_skew_seconds):
        self._get_time = get_time
        self._max_skew_seconds = max_skew_seconds
        self._writes = []
        self._lost_until = {}
        self._settled_at = 0.0
        self._in_contact = set()  # the hosts whose sidecars ran then, and still do
        self._known = defaultdict(set)  # the writes that a host's next one must follow, whatever its clock says
        self._binding = defaultdict(set)  # by rules 1 and 3
        self._partly_done = defaultdict(set)  # by rule 4
        self._spreading = defaultdict(set)  # the puts and deletes that a host's running sidecar has acknowledged

    def begin(self, kind, host, items, contacts=()):
        """Return a new write to ``items``. ``contacts`` are the other hosts that it must reach before it returns."""
        write = Write(kind, host, self._get_time())
        if kind == "put" and host not in self._in_contact:  # Its stamp may come from a clock that is behind.
            write.doubted_by = {each for each, until in self._lost_until.items() if write.started_at < until}
        for earlier in self._writes:
            is_in_contact = {host, earlier.host} <= self._in_contact and earlier.started_at >= self._settled_at
            doubt_seconds = _LATENCY_SECONDS + (0.0 if is_in_contact else self._max_skew_seconds)
            if earlier.ended_at + doubt_seconds < write.started_at:
                write.older.add(earlier)
        for each in (host, *contacts):
            write.older |= self._known[each]
        for earlier in write.older:
            if earlier.was_copied or earlier.ended_at + _REPORT_SECONDS < write.started_at or earlier in self._spreading[host]:
                write.outdated.add(earlier)
        self._writes.append(write)
        for item in items:
            item.writes.append(write)
        return write

    def acknowledge(self, write, contacts=()):
        for host in (write.host, *contacts):
            self.observe(write, host)
            if write.kind != "add":
                self._binding[host].add(write)
        if write.kind in ("put", "delete"):
            self._spreading[write.host].add(write)

    def acknowledge_partly(self, write, contacts):
        """Record a floor that was reported as incomplete. What it left is out of reach until :meth:`end_faults`."""
        for host in (write.host, *contacts):
            self._partly_done[host].add(write)

    def end_faults(self):
        self._partly_done.clear()

    def observe(self, write, host):
        """Record that a write has taken effect on a host."""
        write.ended_at = min(write.ended_at, self._get_time())
        write.was_copied |= bool(write.tags) and host != write.host
        self._known[host].add(write)

    def settle(self, places):
        """Record that these pools have been in contact for some seconds."""
        hosts = {place.host for place in places}
        self._in_contact = hosts
        self._settled_at = self._get_time()
        for host in hosts:
            self.catch_up(host, hosts)
            for other in hosts:
                self._known[host] |= self._known[other]
            for write in self._spreading[host]:
                write.reached.update(places)

    def catch_up(self, host, contacts):
        for other in contacts:
            floors = {each for each in self._binding[other] if each.is_floor}
            self._binding[host] |= floors
            self._known[host] |= floors

    def open_pool(self, place):
        """Record that a pool is back. Until a write reaches it, it may hand the replaced value to the others."""
        for write in self._writes:
            if place not in write.reached:
                write.reached.clear()
            if place not in write.awaited:
                write.awaited.clear()

    def end_sidecar(self, host, *, has_disk, has_socket_dir=False):
        for write in self._writes:
            if write.is_unsaved:
                write.awaited.clear()
        self._in_contact.discard(host)
        self._spreading[host].clear()
        self._partly_done[host].clear()
        self._known[host] = {each for each in self._known[host] if each.host == host or each.is_floor}
        if not has_disk:
            self._known[host].clear()
            logged = {each for each in self._binding[host] if each.host == host and each.kind in ("put", "delete")}
            self._binding[host] = logged if has_socket_dir else set()

    def lose_socket_dir(self, host, killed_at):
        """Record that a sidecar may have lost its last puts. They still bind it, unless a drive had failed.

        It may therefore refuse the peers' versions from before its death, unless its saved log has them.
        """
        puts = [each for each in self._writes if each.kind == "put"]
        if killed_at == math.inf or not any(each.host == host for each in puts):
            return
        self._lost_until[host] = killed_at + _LEASE_SECONDS + self._max_skew_seconds
        for write in puts:
            is_recent = write.ended_at > killed_at - _SYNC_SECONDS
            is_known = write.host == host or any(place.host == host for place in write.reached)
            is_saved = is_known and not (is_recent or write.has_failed_drive or write.has_left_log)
            if not is_saved and write.started_at < self._lost_until[host]:
                write.doubted_by.add(host)
            if write.host == host and is_recent:
                self._known[host].discard(write)
            if write.host == host and is_recent and write.has_failed_drive:
                write.older.clear()

    def turn_over_logs(self):
        for write in self._writes:
            write.has_left_log = True

    def forget_changes(self, *, has_deletes):
        """Record that the changes so far leave the logs while a holder is away. It must then doubt all that it has."""
        for write in self._writes:
            write.is_forgotten = True
            if write.data is not None and (has_deletes or write.kind == "put"):
                write.is_doubtful = True

    def has_all_erases(self, item, host):
        return all(each in self._binding[host] for each in item.writes if each.kind == "erase")

    def find_erased_tags(self, item, host):
        """Return the blocks of ``item`` that lie below a floor which the host has."""
        below = set().union(*(each.older for each in item.writes if each.is_floor and each in self._binding[host]))
        erased = set()
        kept = set()
        for write in item.writes:
            (erased if write in below else kept).update(write.tags)
        return erased - kept

    def find_dead(self, item, place):
        """Return the writes that a read which begins now must not return, each with the reason."""
        dead = {}
        for write in item.writes:
            if place in write.awaited:
                dead.update(dict.fromkeys(write.outdated, f"{write} (rule 2, at its return)"))
            if write in self._binding[place.host]:
                rule = 3 if write.is_floor else 1
            elif write in self._partly_done[place.host]:
                rule = 4
            elif place in write.reached:
                rule = 2
            else:
                continue
            dead.update(dict.fromkeys(write.older, f"{write} (rule {rule})"))
        return dead


def list_live(item):
    """Return the writes with data that nothing can have replaced or removed. Puts of a chain do not replace each other."""
    rivals = {each for each in item.writes if each.is_floor or not item.tags}
    return [each for each in item.writes if each.tags and not each.is_doubtful and rivals - {each} <= each.older]
