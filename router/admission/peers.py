"""The status that each running router publishes periodically: its requests, its queues, and the instances that it avoids."""

from __future__ import annotations

import socket
from collections.abc import Callable

from msgspec import Struct

from kvferry.common.supervisor import describe_failures
from kvferry.router.admission.controller import Controller
from kvferry.router.admission.pressure import Work, measure_work
from kvferry.router.fleet.blame import Avoided
from kvferry.router.fleet.registry import Registry
from kvferry.router.shared.state import SharedState

_STATUS_SECONDS = 5.0
_MAX_ROUTERS = 1024


class _Status(Struct):
    num_requests: int
    work: Work
    avoided: list[Avoided]
    tenant_tags: dict[str, list[int]] = {}  # By base model.
    latest_erase: float = 0.0
    loop_warning: str = ""


class Peers:
    """The other routers.

    Attributes:
        count_own_requests: Returns the number of this router's open requests.
        get_latest_erase: Returns the time of the latest erase of a tenant that this router has applied.
        is_oldest: No running router is older. Only that one records what all of them read from the instances.
    """

    def __init__(self, shared: SharedState, registry: Registry, controller: Controller, now: Callable[[], float]) -> None:
        self.count_own_requests: Callable[[], int] = lambda: 0
        self.get_latest_erase: Callable[[], float] = lambda: 0.0
        self.is_oldest = True
        self._shared = shared
        self._registry = registry
        self._controller = controller
        self._now = now
        self._topic = shared.add_topic("routers", _Status, _STATUS_SECONDS, _MAX_ROUTERS)
        shared.publishers.append(self._publish)
        shared.subscribers.append(self._apply)

    def has_any(self) -> bool:
        return bool(self._read())

    def count_routers(self) -> int:
        return 1 + len(self._read())

    def count_older(self) -> int:
        return sum(router_id < self._shared.router_id for router_id in self._read())

    def count_requests(self) -> int:
        """Return the open requests of all routers."""
        return self.count_own_requests() + sum(each.num_requests for each in self._read().values())

    def sum_work(self) -> Work:
        """Return the work of the other routers."""
        total = Work()
        for status in self._read().values():
            total.add(status.work)
        return total

    def list_latest_erases(self) -> list[float]:
        """Return the time of the latest erase that each other router has applied."""
        return [status.latest_erase for status in self._read().values()]

    def list_loop_warnings(self) -> list[str]:
        """Return a warning for each router with failing background loops, including this one."""
        warnings = {status.loop_warning for status in self._read().values()}
        warnings.add(_describe_own_loops())
        return sorted(warnings - {""})

    def has_stopped(self, router_id: str) -> bool:
        """Return whether another router has stopped, because its report is overdue or it was this one's predecessor."""
        is_missing = router_id != self._shared.router_id and self._topic.get(router_id) is None
        return is_missing and (self._shared.is_alone or self._shared.has_been_connected(_STATUS_SECONDS))

    def _read(self) -> dict[str, _Status]:
        statuses = self._topic.read()
        statuses.pop(self._shared.router_id, None)
        return statuses

    def _publish(self) -> None:
        now = self._now()
        work = measure_work(self._registry.list_with_draining(), self._controller, now)
        tenant_tags = {model: shares.list_tags(now) for model, shares in self._controller.list_shares()}
        status = _Status(
            self.count_own_requests(), work, self._registry.ledger.list_own(now), tenant_tags, self.get_latest_erase()
        )
        status.loop_warning = _describe_own_loops()
        self._topic.put(self._shared.router_id, status)

    def _apply(self) -> None:
        statuses = self._read()
        self._controller.num_routers = 1 + len(statuses)
        for model, shares in self._controller.list_shares():
            shares.apply_tags({tag for status in statuses.values() for tag in status.tenant_tags.get(model, ())})
        self._registry.ledger.foreign = [each for status in statuses.values() for each in status.avoided]
        if any(router_id < self._shared.router_id for router_id in statuses):
            self.is_oldest = False
        elif self._shared.has_been_connected(_STATUS_SECONDS):
            self.is_oldest = True


def _describe_own_loops() -> str:
    failures = describe_failures()
    return f"In the router on {socket.gethostname()}, {failures}" if failures else ""
