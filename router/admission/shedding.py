"""Chooses the waiting request to reject at a limit: the last one of the tenant that holds the most for its weight. Pure."""

from __future__ import annotations

from itertools import chain

from kvferry.router.admission.lanes import Lanes
from kvferry.router.admission.queue import Entry, TenantQueue

# Waiting requests leave the rest of the router's memory and descriptors free. Only its body says whose a request is, so it must
# be read before it can displace another tenant's.
_MAX_FILL = 7 / 8
# Waiting requests may always fill this much of the memory. Otherwise a tenant's running ones could leave the others no queue.
_MIN_WAITING_FILL = 1 / 16


def find_excess_request(lanes: Lanes, queues: list[TenantQueue]) -> Entry:
    """Return the last request of the tenant that has the most open ones, among those that wait in ``queues``."""
    tails = chain.from_iterable(queue.list_tails() for queue in queues)
    return max(tails, key=lambda each: (lanes.shares[each].weigh_requests(each.tenant), each.arrived))


def find_excess_connection(lanes: Lanes, max_open: float) -> Entry | None:
    """Return a request of the longest queue if descriptors run short."""
    if not lanes.waiting or len(lanes.shares) <= _MAX_FILL * max_open:
        return None
    return find_excess_request(lanes, [max(lanes.queues.values(), key=len)])


def lacks_memory(lanes: Lanes, max_bytes: float, num_new_bytes: int) -> bool:
    """Return whether a waiting request would have to go if the open ones took ``num_new_bytes`` more."""
    if not lanes.waiting or lanes.num_waiting_bytes + num_new_bytes <= _MIN_WAITING_FILL * max_bytes:
        return False
    return num_new_bytes + sum(each.num_bytes for each in lanes.models.values()) > _MAX_FILL * max_bytes


def find_excess_bytes(lanes: Lanes, max_bytes: float, num_new_bytes: int = 0) -> Entry | None:
    """Return the last waiting request of the model and tenant that hold the most memory, if memory runs short."""
    if not lacks_memory(lanes, max_bytes, num_new_bytes):
        return None
    largest = max((each for each in lanes.models.values() if each.num_waiting), key=lambda each: each.num_bytes)
    tenant = largest.find_largest()
    tails = filter(None, (queue.get_tail(tenant) for queue in lanes.list_queues(largest)))
    return max(tails, key=lambda each: (each.priority, each.arrived))


def would_displace(entry: Entry, excess: Entry) -> bool:
    """Return whether a new request may have a better claim than ``excess``, which is the next one to be shed."""
    is_of_same_flood = entry.tenant == excess.tenant and entry.demand.model == excess.demand.model
    return not is_of_same_flood or entry.priority < excess.priority
