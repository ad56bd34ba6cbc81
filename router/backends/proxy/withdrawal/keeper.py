"""Keeps withdrawn instances out of service, and the engines' lists of withdrawals equal to the routers'.

Each health check compares the two, and both sides adopt what they lack. So an engine that starts or returns catches up before it
is ready, and so does a router that shares no directory.

An engine must not command a router, so only a withdrawal that a router has signed takes an instance out of service or returns it.
Of any other, only the withdrawal of KV is passed on. That is always safe, and it is needed if the routers have lost their key.
"""

from __future__ import annotations

import contextlib
import hmac
import secrets
from collections.abc import Callable, Collection, Iterable, Mapping

import msgspec
from msgspec.structs import replace

from kvferry.clock import Clock
from kvferry.common.pacing import gather_paced
from kvferry.common.protocol.withdrawals import (
    MAX_WITHDRAWALS,
    PATH,
    SIGNATURE_HEADER,
    Order,
    Reply,
    Withdrawal,
    compute_salt,
    digest_withdrawals,
    merge_withdrawals,
    sign_order,
)
from kvferry.common.supervisor import Spawn
from kvferry.errors import KvferryError, PeerUnavailableError, Where
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.fleet.registry import Registry
from kvferry.router.shared.state import DAY, SharedState

_CALL_SECONDS = 10.0
# A younger withdrawal with an unknown signature may be from a router with another key, whose own copy is yet to arrive.
_MIN_UNSIGNED_SECONDS = 30.0
_MAX_UNSIGNED = MAX_WITHDRAWALS // 2  # They must not push the routers' own out of the engines' lists.
_UNSUPPORTED = "it runs without the feature `withdrawal`, so restart it"


def get_base_models(monitor: ProxyMonitor) -> tuple[str, ...]:
    """Return the names of an instance's model, without its adapters."""
    return monitor.cache.models or monitor.instance.models


class WithdrawalKeeper:
    """The withdrawals of one kind of engine.

    Attributes:
        get_audit_key: Returns the key that signs orders.
        order_key: Signs each withdrawal. No engine may have it.
    """

    def __init__(
        self,
        engine: str,
        monitors: Mapping[str, ProxyMonitor],
        *,
        clock: Clock,
        registry: Registry,
        shared: SharedState,
        spawn: Spawn,
    ) -> None:
        self.get_audit_key: Callable[[], str] = lambda: ""
        self.order_key = secrets.token_hex()
        self._clock = clock
        self._registry = registry
        self._shared = shared
        self._spawn = spawn
        self._monitors = monitors
        self._topic = shared.add_topic(f"{engine}-withdrawals", Withdrawal, 365 * DAY, MAX_WITHDRAWALS)
        self._topic.on_receive = lambda *_: self._note_change()
        self._unsigned: list[Withdrawal] = []
        self._is_spread_due = False

    def list_all(self) -> list[Withdrawal]:
        return merge_withdrawals(self._topic.read().values())

    def find_exclusion(self, monitor: ProxyMonitor) -> Withdrawal | None:
        """Return the withdrawal that keeps an instance out of service, if there is one."""
        instance = monitor.instance
        return next((each for each in self._topic.read().values() if each.excludes(instance.label, instance.name)), None)

    def list_instances(self, models: Collection[str]) -> list[ProxyMonitor]:
        """Return the instances of a model, including those that have recently left."""
        return [each for each in self._monitors.values() if not set(models).isdisjoint(get_base_models(each))]

    def get_age(self, withdrawal: Withdrawal) -> float:
        """Return the seconds since a withdrawal."""
        return self._read_fleet_time() - withdrawal.stamp / 1e6

    def draft(self, monitor: ProxyMonitor, cause: str) -> Withdrawal:
        """Return a withdrawal of an instance, for :meth:`add`. It covers every name under which its weights are served."""
        instance = monitor.instance
        ours = instance.kv_format.fingerprint
        models = set(get_base_models(monitor))
        for other in self._monitors.values():
            theirs = other.instance.kv_format.fingerprint
            if ours and theirs and ours.revision and ours.revision == theirs.revision:
                models.update(get_base_models(other))
        latest = max((each.stamp for each in self.list_all()), default=0)
        stamp = max(latest + 1, round(self._read_fleet_time() * 1e6))
        return Withdrawal(instance.label, instance.name, tuple(sorted(models)), stamp, cause)

    def add(self, withdrawals: Iterable[Withdrawal]) -> None:
        """Record withdrawals. Those that are new take effect at once here, and go to the engines in the background."""
        before = self.list_all()
        for withdrawal in withdrawals:
            self._topic.put(withdrawal.key, self._sign(withdrawal), version=withdrawal.version)
        if self.list_all() != before:
            self._note_change()

    def lift(self, label: str, url: str) -> bool:
        """Let an instance serve again, and return whether it was withdrawn."""
        lifted = [replace(each, is_lifted=True) for each in self.list_all() if each.excludes(label, url)]
        self.add(lifted)
        return bool(lifted)

    def apply(self) -> None:
        """Take the withdrawn instances out of service. Call this when instances may have arrived."""
        registry = self._registry
        if not (registry.withdrawn or self._topic.read()):
            return
        for name, monitor in self._monitors.items():
            if withdrawal := self.find_exclusion(monitor):
                registry.withdraw(name, _build_error(withdrawal), self._clock.now())
            elif name in registry.withdrawn:
                registry.withdrawn.remove(name)
                registry.check_soon(name)

    async def check(self, monitor: ProxyMonitor) -> None:
        """Complete a health check. Raises KvferryError if the instance is withdrawn, or has yet to drop withdrawn KV."""
        await self._update(monitor)
        if withdrawal := self.find_exclusion(monitor):
            raise _build_error(withdrawal)

    async def is_withdrawn(self, monitor: ProxyMonitor) -> bool:
        """Ask the instance too, because all routers find a fault at about the same time, and each withdrawal costs the caches."""
        with contextlib.suppress(KvferryError, msgspec.DecodeError, ValueError):
            _, body = await self._send(monitor, Order())
            self._adopt(msgspec.json.decode(body, type=Reply).withdrawals)
        return self.find_exclusion(monitor) is not None

    async def spread(self, models: Collection[str]) -> dict[str, str]:
        """Update a model's engines. Return, by the label of each one in service, why it may still have withdrawn KV, or ""."""
        monitors = self.list_instances(models)
        problems = await gather_paced(self._try_update, monitors)
        registry = self._registry
        serving = registry.records.keys() - registry.withdrawn
        return {each.instance.label: why for each, why in zip(monitors, problems, strict=True) if each.client.name in serving}

    def _sign(self, withdrawal: Withdrawal) -> Withdrawal:
        content = msgspec.json.encode(replace(withdrawal, signature=""))
        return replace(withdrawal, signature=sign_order(content, self.order_key))

    def _adopt(self, reported: Iterable[Withdrawal]) -> None:
        """Take what an engine's list has and this router lacks."""
        known = {each.key: each.version for each in self.list_all()}
        signed = []
        unsigned = []
        for each in reported:
            if each.version <= known.get(each.key, -1):
                continue
            if hmac.compare_digest(each.signature.encode(), self._sign(each).signature.encode()):
                signed.append(each)
            elif self.get_age(each) >= _MIN_UNSIGNED_SECONDS:
                unsigned.append(replace(each, is_lifted=True, signature=""))
        self.add(signed)
        merged = merge_withdrawals([*unsigned, *self._unsigned])[-_MAX_UNSIGNED:]
        if merged != self._unsigned:
            self._unsigned = merged
            self._note_change()

    def _list_for_engines(self) -> list[Withdrawal]:
        own = self.list_all()
        in_force = {each.key for each in own if not each.is_lifted}
        unsigned = [each for each in self._unsigned if each.key not in in_force]
        return merge_withdrawals([*unsigned, *own])

    def _read_fleet_time(self) -> float:
        return self._shared.to_fleet_time(self._clock.now())

    def _note_change(self) -> None:
        self.apply()
        if not self._is_spread_due:
            self._is_spread_due = True
            _ = self._spawn(self._update_all())

    async def _update_all(self) -> None:
        """Update the engines together, because they refuse each other's hand-offs while they differ."""
        self._is_spread_due = False
        await gather_paced(self._try_update, list(self._monitors.values()))

    async def _try_update(self, monitor: ProxyMonitor) -> str:
        try:
            return await self._update(monitor)
        except KvferryError as error:
            return f"it has not responded, and drops its KV before it is ready again ({error.why or error.what})"

    async def _update(self, monitor: ProxyMonitor) -> str:
        """Return why an engine cannot follow withdrawals, or "". It then keeps serving, or one fault could stop a whole fleet."""
        if monitor.kv_status is None:
            return _UNSUPPORTED
        models = set(get_base_models(monitor))
        withdrawals = [each for each in self._list_for_engines() if models.intersection(each.models)]
        if monitor.kv_status.digest != digest_withdrawals(withdrawals):
            status, body = await self._send(monitor, Order(withdrawals, monitor.instance.label, monitor.instance.name))
            try:
                reply = msgspec.json.decode(body, type=Reply)
            except (msgspec.DecodeError, ValueError):
                return f"{PATH} returned HTTP {status}; give the router its KVFERRY_AUDIT_KEY and --engine-api-key-file"
            monitor.kv_status = reply.status
            withdrawals = reply.withdrawals
            self._adopt(withdrawals)
        monitor.cache.withdrawal_salt = compute_salt(withdrawals)
        return ""

    async def _send(self, monitor: ProxyMonitor, order: Order) -> tuple[int, bytes]:
        client = monitor.client
        body = msgspec.json.encode(order)
        headers = {"content-type": "application/json", SIGNATURE_HEADER: sign_order(body, self.get_audit_key())}
        try:
            async with running_timeout(_CALL_SECONDS):
                return await client.fetch(PATH, {**headers, **client.key.get_headers()}, body)
        except TimeoutError:
            raise PeerUnavailableError("dropping withdrawn KV timed out", where=Where(peer=client.name)) from None


def _build_error(withdrawal: Withdrawal) -> KvferryError:
    undo = f"run `kvferry withdraw --undo {withdrawal.label}`"
    hint = f"Once it is repaired, restart it or {undo}." if withdrawal.start_id else f"Once it is repaired, {undo}."
    return PeerUnavailableError("the instance is withdrawn", why=withdrawal.cause, hint=hint)
