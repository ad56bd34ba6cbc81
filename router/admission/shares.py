"""What each tenant holds of one model's instances, and whether that is more than its share. Pure."""

from __future__ import annotations

import math
import zlib
from collections import Counter, OrderedDict
from dataclasses import dataclass
from itertools import chain, islice

from kvferry.router.admission.queue import Entry

# Room is kept for a tenant for this long after its last request.
_RECENT_SECONDS = 60.0
_MAX_RECENT_TENANTS = 32  # The same room is kept for any number of them.
# No room is kept for a tenant that has had waiting requests for this long, because it uses all that it gets.
_FLOOD_SECONDS = 5.0
# Prefill beyond a tenant's share counts against it for at most this long.
_MAX_DEBT_SECONDS = 2.0
# Routers tell tenants apart by a hash. It is short, because a tenant may be known only by its secret cache salt.
_NUM_TAGS = 1024
_MAX_PUBLISHED_TAGS = 4


@dataclass(slots=True)
class _Tenant:
    """A tenant's open requests. Its share of the prefill instances would have finished its prompts at ``prefills_until``."""

    weight: float
    num_running: int = 0
    num_waiting: int = 0
    num_bytes: int = 0
    waiting_since: float = math.inf
    prefills_until: float = -math.inf


class Shares:
    """The open requests of one model, by tenant.

    Attributes:
        running: Each running request, and whether it was admitted beyond the instances' capacity for being urgent.
    """

    def __init__(self) -> None:
        self.running: dict[Entry, bool] = {}
        self.num_waiting = 0
        self.num_bytes = 0
        self._tenants: dict[str, _Tenant] = {}
        self._left_at: OrderedDict[str, float] = OrderedDict()  # The recent tenants without open requests, oldest first.
        self._has_foreign = False  # Another router keeps room for a tenant that has no open request here.
        self._total_weight = 0.0
        self._priorities = Counter[int]()  # Of the running requests.

    @property
    def num_tenants(self) -> int:
        return len(self._tenants) + len(self._left_at) + self._has_foreign

    def add(self, entry: Entry, weight: float, now: float) -> None:
        """Count a request as waiting."""
        self.expire(now)
        tenant = self._tenants.get(entry.tenant)
        if tenant is None:
            tenant = _Tenant(weight)
            self._tenants[entry.tenant] = tenant
            self._total_weight += tenant.weight
            self._left_at.pop(entry.tenant, None)
        tenant.waiting_since = min(tenant.waiting_since, now)
        tenant.num_waiting += 1
        tenant.num_bytes += entry.num_bytes
        self.num_waiting += 1
        self.num_bytes += entry.num_bytes

    def start(self, entry: Entry, *, has_overtaken: bool) -> None:
        """Count a waiting request as running."""
        tenant = self._tenants[entry.tenant]
        self._end_wait(tenant)
        tenant.num_running += 1
        self.running[entry] = has_overtaken
        self._priorities[entry.priority] += 1

    def remove(self, entry: Entry, now: float) -> None:
        tenant = self._tenants[entry.tenant]
        tenant.num_bytes -= entry.num_bytes
        self.num_bytes -= entry.num_bytes
        if entry in self.running:
            del self.running[entry]
            tenant.num_running -= 1
            self._priorities[entry.priority] -= 1
            if not self._priorities[entry.priority]:
                del self._priorities[entry.priority]
        else:
            self._end_wait(tenant)
        if not (tenant.num_running or tenant.num_waiting):
            del self._tenants[entry.tenant]
            self._total_weight -= tenant.weight
            self._left_at[entry.tenant] = now
            if len(self._left_at) > _MAX_RECENT_TENANTS:
                self._left_at.popitem(last=False)

    def expire(self, now: float) -> None:
        """Forget the tenants whose last request is no longer recent."""
        while self._left_at and now - next(iter(self._left_at.values())) > _RECENT_SECONDS:
            self._left_at.popitem(last=False)

    def charge_prefill(self, name: str, seconds: float, now: float) -> None:
        """Charge a tenant for a prompt that takes ``seconds`` of all the prefill instances together."""
        tenant = self._tenants[name]
        until = max(tenant.prefills_until, now) + seconds / self._get_share(tenant)
        tenant.prefills_until = min(until, now + seconds + _MAX_DEBT_SECONDS)

    def exceeds_prefill(self, name: str, now: float) -> bool:
        """Return whether a tenant has had its share of prefill, or keeps requesting more.

        Debt is limited, so with long prompts a flood would otherwise seem within its share, and pass tenants of more weight.
        """
        tenant = self._tenants[name]
        is_flooding = tenant.num_waiting > 1 and now - tenant.waiting_since >= _FLOOD_SECONDS
        return is_flooding or tenant.prefills_until > now

    def exceeds_slots(self, name: str, num_slots: float) -> bool:
        tenant = self._tenants[name]
        return tenant.num_running >= num_slots * self._get_share(tenant)

    def has_right_of_way(self, name: str, now: float) -> bool:
        """Return whether a tenant is within its share of prefill, and only others have waiting requests."""
        return self.num_waiting > 0 and not self._tenants[name].num_waiting and not self.exceeds_prefill(name, now)

    def needs_headroom(self, name: str, now: float) -> bool:
        """Return whether another tenant may send a request that should not have to wait."""
        others = (tenant for other, tenant in self._tenants.items() if other != name)
        return self._has_absent() or any(now - each.waiting_since < _FLOOD_SECONDS for each in others)

    def list_tags(self, now: float) -> list[int]:
        """Identify some of the tenants for which the other routers should leave headroom too."""
        self.expire(now)
        present = (name for name, each in self._tenants.items() if now - each.waiting_since < _FLOOD_SECONDS)
        return [_hash_tenant(name) for name in islice(chain(self._left_at, present), _MAX_PUBLISHED_TAGS)]

    def apply_tags(self, tags: set[int]) -> None:
        """Apply the results of the other routers' :meth:`list_tags`."""
        self._has_foreign = bool(self._tenants and tags.difference(map(_hash_tenant, self._tenants)))

    def is_urgent(self, entry: Entry) -> bool:
        """Return whether a less urgent request is running."""
        return entry.priority < max(self._priorities, default=-math.inf)

    def may_overtake(self, entry: Entry, *, among_own: bool) -> bool:
        """Return whether a less urgent request is running that no other has overtaken. This at most doubles the engines' load."""
        if not self.is_urgent(entry):
            return False
        balance = 0
        for other, has_overtaken in self.running.items():
            if among_own and other.tenant != entry.tenant:
                continue
            if has_overtaken:
                balance -= 1
            elif other.priority > entry.priority:
                balance += 1
        return balance > 0

    def weigh_requests(self, name: str) -> float:
        """Return a tenant's open requests per unit of weight."""
        tenant = self._tenants[name]
        return (tenant.num_running + tenant.num_waiting) / tenant.weight

    def find_largest(self) -> str:
        """Return the tenant that holds the most memory per unit of weight, among those that have waiting requests."""
        sizes = {name: each.num_bytes / each.weight for name, each in self._tenants.items() if each.num_waiting}
        return max(reversed(sizes), key=sizes.__getitem__)

    def _has_absent(self) -> bool:
        return self._has_foreign or bool(self._left_at)

    def _get_share(self, tenant: _Tenant) -> float:
        """Return a tenant's fraction of the instances. Those without open requests count as one together."""
        return tenant.weight / max(tenant.weight, self._total_weight + self._has_absent())

    def _end_wait(self, tenant: _Tenant) -> None:
        self.num_waiting -= 1
        tenant.num_waiting -= 1
        if not tenant.num_waiting:
            tenant.waiting_since = math.inf


def _hash_tenant(name: str) -> int:
    return zlib.crc32(name.encode(errors="replace")) % _NUM_TAGS
