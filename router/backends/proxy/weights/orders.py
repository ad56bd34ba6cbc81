"""Keeps each model's wanted weights equal on all routers and instances, and requests away from the instances that lack them.

Each health check compares the router's order with the instance's copy, and the newer one replaces the other. So a router that
shares no directory still has the order after a restart.
"""

from __future__ import annotations

import contextlib
import hmac
import math
import secrets
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from kvferry.clock import Clock
from kvferry.common.protocol.digest import hash_values
from kvferry.common.protocol.wanted_weights import PATH, Copy, Query, Reply
from kvferry.common.protocol.withdrawals import SIGNATURE_HEADER, sign_order
from kvferry.errors import KvferryError, PeerUnavailableError, Where
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.weights.calls import MAX_CALL_SECONDS
from kvferry.router.backends.proxy.weights.plan import RECOVERY, WeightOrder, explain_lack
from kvferry.router.backends.proxy.withdrawal.keeper import get_base_models
from kvferry.router.fleet.instances import ANY_MODEL
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.fleet.registry import Registry
from kvferry.router.shared.state import DAY, SharedState

_ORDER_SECONDS = 3650 * DAY  # Every shared entry needs an expiry.
_MAX_MODELS = 1024
_MAX_FAILURES = 4096
_MAX_RETIRED = 16384
_RETIRED_SECONDS = 30 * DAY
_COPY_SECONDS = 5.0
_ABANDONED = "abandoned"


class _Failure(msgspec.Struct, frozen=True):
    stamp: int
    why: str


class WeightOrders:
    """The orders for the instances of one engine.

    Attributes:
        get_audit_key: Returns the key that signs queries.
        order_key: Signs the copies that instances keep. No engine may have it.
    """

    def __init__(
        self,
        engine: str,
        monitors: Mapping[str, ProxyMonitor],
        *,
        clock: Clock,
        registry: Registry,
        shared: SharedState,
    ) -> None:
        self.get_audit_key: Callable[[], str] = lambda: ""
        self.order_key = secrets.token_hex()
        self._monitors = monitors
        self._clock = clock
        self._registry = registry
        self._shared = shared
        self._changed_at: dict[str, float] = {}
        self._orders = shared.add_durable_topic(f"{engine}-weights", WeightOrder, _ORDER_SECONDS, _MAX_MODELS)
        self._failures = shared.add_topic(f"{engine}-weight-failures", _Failure, DAY, _MAX_FAILURES)
        self._retired = shared.add_durable_topic(f"{engine}-retired-weights", str, _RETIRED_SECONDS, _MAX_RETIRED)
        self._orders.on_receive = self._follow_other_router

    def get(self, model: str) -> WeightOrder | None:
        return self._orders.get(model)

    def list_all(self) -> list[WeightOrder]:
        return list(self._orders.read().values())

    def find(self, monitor: ProxyMonitor) -> WeightOrder | None:
        """Return the order for an instance's model, under any of its names."""
        orders = filter(None, map(self.get, get_base_models(monitor)))
        return max(orders, key=lambda each: each.revision, default=None)

    def list_instances(self, model: str) -> list[ProxyMonitor]:
        """Return a model's listed instances, whether or not they are ready."""
        records = self._registry.records
        return [each for name, each in self._monitors.items() if name in records and model in get_base_models(each)]

    def list_tags(self) -> set[str]:
        """Return the tags of all instances, including those that have left only recently."""
        return {each.client.tag for each in self._monitors.values()}

    def sign(self, body: bytes) -> str:
        """Return the signature with which an instance accepts a request."""
        return sign_order(body, self.get_audit_key())

    def retire(self, order: WeightOrder) -> None:
        """Remember which weights an order's version named, because stores keep their KV under that name."""
        for each in (order.fallback, order):  # Another router, which shares no directory, may have replaced the fallback.
            if each and each.source:
                self._retired.put(hash_values(each.model, each.version), hash_values(each.source))

    def has_named_others(self, order: WeightOrder) -> bool:
        """Return whether an earlier order has given this version's name to weights from another source."""
        earlier = self._retired.get(hash_values(order.model, order.version))
        return bool(order.source) and earlier not in (None, hash_values(order.source))

    def abandon(self, order: WeightOrder) -> None:
        """Remember an order that has failed everywhere. Its version stays free, unless a load that has timed out still ends."""
        self._retired.put(hash_values(order.model, order.version, _ABANDONED), hash_values(order.source))

    def has_ordered(self, order: WeightOrder) -> bool:
        """Return whether an earlier order had the same version and source."""
        retired = self._retired.get(hash_values(order.model, order.version))
        abandoned = self._retired.get(hash_values(order.model, order.version, _ABANDONED))
        return hash_values(order.source) in (retired, abandoned)

    def draw_stamp(self, model: str) -> int:
        """Return the stamp of a new order."""
        previous = self.get(model)
        now = round(self._shared.to_fleet_time(self._clock.now()) * 1e6)
        return max(now, previous.next_stamp) if previous else now

    def put(self, order: WeightOrder) -> None:
        """Put an order in force, unless there is a newer one."""
        previous = self.get(order.model)
        self._orders.put(order.model, order, version=order.revision)
        self._note_change(order.model, previous)

    def edit(self, model: str, num_edits: int = 1, **changes: Any) -> None:
        """Change the progress or the lease of the order that is in force. Without changes, this renews the lease."""
        if order := self.get(model):
            self.put(replace(order, num_edits=order.num_edits + num_edits, **changes))

    def count_unchanged_seconds(self, model: str) -> float:
        return self._clock.now() - self._changed_at.get(model, -math.inf)

    def get_failure(self, order: WeightOrder, name: str) -> str:
        """Return why the last attempt to apply an order to an instance has failed, or ""."""
        failure = self._failures.get(name)
        return failure.why if failure and failure.stamp == order.stamp else ""

    def set_failure(self, order: WeightOrder, name: str, why: str) -> None:
        if why:
            self._failures.put(name, _Failure(order.stamp, why))
        else:
            self._failures.remove(name)

    def apply(self) -> None:
        """Tell the registry which instances must get no requests. Call this when instances may have arrived."""
        if self._orders.read():
            for monitor in self._monitors.values():
                self.apply_to(monitor)

    def apply_to(self, monitor: ProxyMonitor) -> None:
        order = self.find(monitor)
        monitor.required_weights = order.version if order and order.is_done else ""
        self._registry.set_outdated(monitor.client.name, self._explain(monitor))

    async def check(self, monitor: ProxyMonitor) -> None:
        """Complete a health check, whether or not it has passed."""
        self.apply_to(monitor)
        await self.compare(monitor)
        self.apply_to(monitor)
        order = self.find(monitor)
        if order and order.version and not monitor.weight_name:
            monitor.request_step()  # vLLM identifies weights that were written directly only in a step.

    async def compare(self, monitor: ProxyMonitor) -> None:
        """Exchange the order with an instance whose copy differed at its last check."""
        order = self.find(monitor)
        if monitor.wanted_revision not in (None, order.revision if order else 0):
            with contextlib.suppress(KvferryError):
                await self.exchange(monitor)

    async def exchange(self, monitor: ProxyMonitor, checkpoint: str | None = None, handle: str = "") -> Reply:
        """Compare the order with an instance's copy, and have it examine ``checkpoint`` or ``handle``. Raises KvferryError."""
        client = monitor.client
        where = Where(peer=client.name)
        body = msgspec.json.encode(Query(self._build_copy(monitor), checkpoint, handle))
        headers = {"content-type": "application/json", SIGNATURE_HEADER: self.sign(body)}
        try:
            async with running_timeout(_COPY_SECONDS if checkpoint is None else MAX_CALL_SECONDS):
                status, answer = await client.fetch(PATH, {**headers, **client.key.get_headers()}, body)
        except TimeoutError:
            raise PeerUnavailableError(f"{PATH} timed out", where=where) from None
        try:
            reply = msgspec.json.decode(answer, type=Reply)
        except msgspec.DecodeError:
            hint = "Give the router the engine's KVFERRY_AUDIT_KEY and --engine-api-key-file."
            raise PeerUnavailableError(f"{PATH} returned HTTP {status}", where=where, hint=hint) from None
        monitor.wanted_revision = reply.copy.revision
        self._adopt(reply.copy, monitor)
        return reply

    def _build_copy(self, monitor: ProxyMonitor) -> Copy:
        order = self.find(monitor)
        if order is None:
            return Copy()
        encoded = msgspec.json.encode(order)
        return Copy(order.revision, encoded, sign_order(encoded, self.order_key))

    def _adopt(self, copy: Copy, monitor: ProxyMonitor) -> None:
        """Take an instance's copy, if a router has signed it. Otherwise one instance could make all others load any path."""
        expected = sign_order(copy.order, self.order_key)
        if not copy.order or not hmac.compare_digest(copy.signature.encode(), expected.encode()):
            return
        with contextlib.suppress(msgspec.DecodeError):
            order = msgspec.json.decode(copy.order, type=WeightOrder)
            known = self.get(order.model)
            if order.model in get_base_models(monitor) and (known is None or known.revision < order.revision):
                self._orders.put(order.model, order, version=order.revision)
                self._follow_other_router(order.model, known)

    def _explain(self, monitor: ProxyMonitor) -> str:
        """Return why an instance must get no requests, or ""."""
        name = monitor.client.name
        order = self.find(monitor)
        if order is None:
            may_lack = ANY_MODEL in monitor.instance.models and any(each.version for each in self.list_all())
            return "it has not reported its model, for which a version may be wanted" if may_lack else ""
        is_held = monitor.client.tag in order.held
        if is_held and not (order.version or monitor.weight_name) and self._registry.is_engine_paused(name):
            return f"an unfinished update has left it paused, with unknown weights. {RECOVERY}"
        if order.allows(monitor.weight_name):
            return f"the routers are updating it to {order.version!r}" if is_held and not order.is_done else ""
        is_paused = self._registry.is_engine_paused(name) and not is_held
        return explain_lack(order, monitor.weight_name, self.get_failure(order, name), is_paused=is_paused)

    def _note_change(self, model: str, previous: WeightOrder | None) -> None:
        self._changed_at[model] = self._clock.now()
        order = self.get(model)
        if previous and order and replace(previous, num_edits=order.num_edits, routers=order.routers) == order:
            return
        self.apply()

    def _follow_other_router(self, model: str, previous: WeightOrder | None) -> None:
        """Another router has changed an order. The instances that it has released probably have new weights."""
        self._note_change(model, previous)
        order = self.get(model)
        if order is None:
            return
        is_same = previous is not None and (previous.stamp, previous.is_done) == (order.stamp, order.is_done)
        released = previous.held - order.held if previous else frozenset()
        for monitor in self.list_instances(model):
            if monitor.client.name in self._registry.outdated and (monitor.client.tag in released or not is_same):
                self._registry.check_soon(monitor.client.name)
