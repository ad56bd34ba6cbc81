"""Keeps the adapters of each instance as the operator has ordered.

Every router compares the shared orders with the instances' own model lists, so none has to notice a restart or to lead. If two
repair the same instance, the engine refuses the second load. Adapters without an order are left alone.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from kvferry.clock import Clock
from kvferry.common.backoff import double_delay
from kvferry.common.logs import shown
from kvferry.common.pacing import gather_paced
from kvferry.common.protocol.adapters import MAX_ADAPTERS
from kvferry.common.supervisor import report_failure, restarting, surviving
from kvferry.errors import NoWorkersError, Stage, Where
from kvferry.router.admission.peers import Peers
from kvferry.router.backends.proxy.adapters import calls
from kvferry.router.backends.proxy.adapters.plan import FailedRepair, Order
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.fleet.instances import SGLANG
from kvferry.router.fleet.registry import Registry
from kvferry.router.shared.state import DAY, SharedState

log = logging.getLogger(__name__)

_LOADED_SECONDS = 3650 * DAY  # Every shared entry needs an expiry.
_UNLOADED_SECONDS = DAY
_CHECK_SECONDS = 0.5
_MIN_RETRY_SECONDS = 1.0
_MAX_RETRY_SECONDS = 60.0
_REQUEST_WAIT_SECONDS = 30.0


@dataclass(slots=True)
class _Repair:
    """The attempts to bring one adapter of one instance in line with its order."""

    task: asyncio.Task[None] | None = None
    retry_seconds: float = 0.0
    retry_at: float = -math.inf
    failure: str = ""  # Why the last attempt failed.


@dataclass(slots=True)
class _InstanceState:
    has_read_receipts: bool = False
    sweep: asyncio.Task[None] | None = None
    repairs: dict[str, _Repair] = field(default_factory=dict)


class AdapterKeeper:
    """The orders for the instances of one engine."""

    def __init__(
        self,
        engine: str,
        monitors: Mapping[str, ProxyMonitor],
        *,
        clock: Clock,
        peers: Peers,
        registry: Registry,
        shared: SharedState,
    ) -> None:
        self._clock = clock
        self._peers = peers
        self._registry = registry
        self._shared = shared
        self._engine = engine
        self._monitors = monitors
        self._orders = shared.add_durable_topic(f"{engine}-adapters", Order, _LOADED_SECONDS, 2 * MAX_ADAPTERS)
        # The instances that have missed a call. Their model lists do not show that if the path has stayed the same.
        self._outdated = shared.add_topic(f"{engine}-adapter-outdated", str, DAY, MAX_ADAPTERS)
        # The router that is serving an operator's call, by adapter. A repair would undo that call's work.
        self._callers = shared.add_topic(f"{engine}-adapter-callers", str, calls.CALL_SECONDS, MAX_ADAPTERS)
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._states: dict[str, _InstanceState] = {}
        self._tasks: asyncio.TaskGroup | None = None

    def get_order(self, name: str) -> Order | None:
        return self._orders.get(name)

    def list_wanted(self) -> list[Order]:
        return [order for order in self._orders.read().values() if order.is_loaded]

    def has_room(self, name: str) -> bool:
        """Return whether an adapter may be loaded. The topic's own limit would drop the oldest order, which may be in use."""
        return self.get_order(name) is not None or len(self._orders.read()) < MAX_ADAPTERS

    def is_wanted(self, name: str) -> bool:
        order = self.get_order(name)
        return order is not None and order.is_loaded

    def is_outdated(self, monitor: ProxyMonitor, name: str) -> bool:
        """Return whether an instance has an adapter that the operator has since replaced or unloaded."""
        order = self.get_order(name)
        if order is None or name not in monitor.adapter_paths:
            return False
        return not order.is_met(monitor.adapter_paths) or bool(self._outdated.get(_build_key(monitor, name)))

    def list_ready(self, model: str | None = None) -> list[ProxyMonitor]:
        """Return the ready instances of one base model, or of all."""
        records = self._registry.records
        ready = [each for name, each in self._monitors.items() if name in records and records[name].is_ready]
        return ready if model is None else [each for each in ready if model in each.instance.models]

    def list_failures(self) -> list[FailedRepair]:
        """Return the repairs of ready instances that have failed and are still needed."""
        failures = []
        for monitor in self.list_ready():
            for name, repair in self._get_state(monitor).repairs.items():
                if repair.failure and (order := self._find_unmet(monitor, name)):
                    failures.append(FailedRepair(order, monitor.instance.label, repair.failure))
        return failures

    @contextlib.asynccontextmanager
    async def hold(self, name: str) -> AsyncIterator[None]:
        """Pause all routers' repairs of an adapter, and this router's other calls for it, during an operator's call."""
        shared = self._shared
        async with self._locks.setdefault(name, asyncio.Lock()):
            self._callers.put(name, shared.router_id)
            try:
                await shared.sync_now()
                yield
            finally:
                self._callers.remove(name)
                await shared.sync_now()

    def record(self, order: Order, done: Collection[str]) -> None:
        """Share an order, which the instances named in ``done`` have carried out."""
        self._store(order)
        for name, monitor in self._monitors.items():
            key = _build_key(monitor, order.name)
            if name in done:
                self._outdated.remove(key)
            elif order.name in monitor.adapter_paths:
                self._outdated.put(key, order.name)

    async def ensure_loaded(self, name: str) -> None:
        """Load a wanted adapter for a request that no instances could serve otherwise. Raises NoWorkersError if that fails."""
        order = self.get_order(name)
        if order is None or not order.is_loaded or self._is_servable(name):
            return
        lacking = [each for each in self.list_ready(order.model) if name not in each.adapter_paths]
        pending = {task for monitor in lacking if (task := self._start_repair(monitor, name))}
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_REQUEST_WAIT_SECONDS):
                while pending and not self._is_servable(name):
                    _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        if lacking and self.is_wanted(name) and not self._is_servable(name):
            hint = "Retry later. If an instance cannot load it, the dashboard and the router's log name the cause."
            raise NoWorkersError(f"the adapter {name!r} is not loaded yet", where=Where(stage=Stage.ADMISSION), hint=hint)

    async def run(self) -> None:
        """Repair instances until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            self._tasks = tasks
            try:
                await self._keep_checking(tasks)
            finally:
                self._tasks = None

    @restarting("adapter repair")
    async def _keep_checking(self, tasks: asyncio.TaskGroup) -> None:
        while True:
            await asyncio.sleep(_CHECK_SECONDS)
            self._states = {name: state for name, state in self._states.items() if name in self._monitors}
            await self._recover_orders()
            await self._start_sweeps(tasks)

    def _store(self, order: Order) -> None:
        seconds = _LOADED_SECONDS if order.is_loaded else _UNLOADED_SECONDS
        self._orders.put(order.name, order, seconds=seconds, version=order.version)

    def _is_servable(self, name: str) -> bool:
        sides = (0, 1) if self._engine == SGLANG else (1,)  # A vLLM decode instance can also serve a request alone.
        return all(self._registry.list_ready(name, self._engine, side) for side in sides)

    def _get_state(self, monitor: ProxyMonitor) -> _InstanceState:
        return self._states.setdefault(monitor.client.name, _InstanceState())

    async def _recover_orders(self) -> None:
        """Read each instance's receipts once, because the directory may have been lost with the previous router."""
        if any(each.adapters for each in self._monitors.values()):
            unread = [each for each in self.list_ready() if not self._get_state(each).has_read_receipts]
            await gather_paced(self._read_receipts, unread)

    async def _read_receipts(self, monitor: ProxyMonitor) -> None:
        receipts = await calls.fetch_receipts(monitor)
        self._get_state(monitor).has_read_receipts = receipts is not None
        for name, receipt in (receipts or {}).items():
            path = monitor.adapter_paths.get(name, "")
            order = Order(name, monitor.instance.models[0], receipt.version, receipt.is_loaded, receipt.body, path)
            has_expired = not order.is_loaded and time.time() - order.version / 1e6 > _UNLOADED_SECONDS
            if order.is_met(monitor.adapter_paths) and not (has_expired or self._is_held(name)):
                self._store(order)

    async def _start_sweeps(self, tasks: asyncio.TaskGroup) -> None:
        orders = self._orders.read()
        if not orders:
            return
        wanted: dict[str, dict[str, str]] = {}  # The paths by base model and adapter.
        for order in orders.values():
            if order.is_loaded:
                wanted.setdefault(order.model, {})[order.name] = order.path
        outdated = set(self._outdated.read().values())
        for monitor in self.list_ready():
            differences = monitor.adapter_paths.items() ^ wanted.get(monitor.instance.models[0], {}).items()
            names = outdated.union(name for name, _ in differences)
            state = self._get_state(monitor)
            if state.sweep is None or state.sweep.done():
                due = sorted(name for name in names if self._find_unmet(monitor, name))
                state.repairs = {name: each for name, each in state.repairs.items() if each.task or name in due}
                state.sweep = tasks.create_task(self._sweep(monitor, due)) if due else None
            await asyncio.sleep(0)

    async def _sweep(self, monitor: ProxyMonitor, names: Sequence[str]) -> None:
        """Repair an instance's adapters one at a time, because each load stalls its engine."""
        for name in names:
            with surviving("adapter repair"):
                would_evict = name not in monitor.adapter_paths and len(monitor.adapter_paths) >= monitor.max_adapters
                if not would_evict and (task := self._start_repair(monitor, name)):
                    await task

    def _find_unmet(self, monitor: ProxyMonitor, name: str) -> Order | None:
        order = self.get_order(name)
        if order is None or (order.is_met(monitor.adapter_paths) and not self.is_outdated(monitor, name)):
            return None
        return order if order.model in monitor.instance.models and not self._is_held(name) else None

    def _is_held(self, name: str) -> bool:
        caller = self._callers.get(name)
        return caller is not None and not self._peers.has_stopped(caller)

    def _start_repair(self, monitor: ProxyMonitor, name: str) -> asyncio.Task[None] | None:
        """Return the running repair, or None if the last one has only just failed."""
        repair = self._get_state(monitor).repairs.setdefault(name, _Repair())
        if self._tasks and repair.task is None and self._clock.now() >= repair.retry_at:
            repair.task = self._tasks.create_task(self._run_repair(monitor, name, repair))
        return repair.task

    async def _run_repair(self, monitor: ProxyMonitor, name: str, repair: _Repair) -> None:
        try:
            repair.failure = await self._repair(monitor, name)
        except Exception as error:  # noqa: BLE001 - The other repairs go on.
            report_failure("adapter repair", error)
            repair.failure = "an internal error, which the router's log describes"
        repair.task = None
        repair.retry_seconds = double_delay(repair.retry_seconds, _MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS) if repair.failure else 0
        repair.retry_at = self._clock.now() + repair.retry_seconds

    async def _repair(self, monitor: ProxyMonitor, name: str) -> str:
        """Return why the repair has failed, or an empty string."""
        headers = monitor.client.key.get_headers()
        await calls.refresh(monitor, headers)
        await self._shared.sync_now()  # The difference may be the work of a call to another router.
        order = self._find_unmet(monitor, name)
        if order is None:
            return ""
        was_listed = name in monitor.adapter_paths
        result = await calls.send_order(monitor, order, headers, replaces=True)
        has_old_content = order.is_loaded and was_listed and result.status != 200
        verb = "load" if order.is_loaded else "unload"
        if has_old_content or not order.is_met(monitor.adapter_paths):
            log.warning("cannot %s an adapter: %s", verb, shown(adapter=name, why=result.describe()))
            return result.describe()
        if self.get_order(name) == order:
            self._outdated.remove(_build_key(monitor, name))
        log.info("%sed an adapter: %s", verb, shown(adapter=name, instance=monitor.client.name))
        return ""


def _build_key(monitor: ProxyMonitor, name: str) -> str:
    return f"{monitor.client.tag} {name}"
