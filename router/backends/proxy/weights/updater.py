"""Applies the weight orders to instances, for an operator's call and afterwards in the background.

One router at a time works on a model, under a claim. An order has all that is needed, and each of the engines' calls can be
repeated, so the oldest router continues the work of one that has stopped.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from kvferry.clock import Clock
from kvferry.common.backoff import double_delay
from kvferry.common.logs import shown
from kvferry.common.supervisor import restarting, surviving
from kvferry.common.values import format_count
from kvferry.errors import CancelledByCallerError, KvferryError, PeerUnavailableError, Where
from kvferry.router.admission.peers import Peers
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.weights.calls import WeightCalls, await_while_alive
from kvferry.router.backends.proxy.weights.orders import Claim, WeightOrders
from kvferry.router.backends.proxy.weights.plan import InFlight, Standing, WeightOrder, choose_batch
from kvferry.router.fleet.registry import Registry
from kvferry.router.shared.state import SPREAD_SECONDS, SharedState

log = logging.getLogger(__name__)

_CHECK_SECONDS = 0.5
_POLL_SECONDS = 0.05
_MIN_RETRY_SECONDS = 1.0
_MAX_RETRY_SECONDS = 60.0

Report = Callable[[str], None]


@dataclass(slots=True)
class _Progress:
    """What this router has done for the order with ``stamp``."""

    stamp: int = 0
    resumed: set[str] = field(default_factory=set)  # A later pause of these instances is their trainer's.
    retry_seconds: dict[str, float] = field(default_factory=dict)
    retry_at: dict[str, float] = field(default_factory=dict)


class WeightUpdater:
    """Updates the instances of one engine. Keep :meth:`run` running."""

    def __init__(
        self, orders: WeightOrders, calls: WeightCalls, *, clock: Clock, peers: Peers, registry: Registry, shared: SharedState
    ) -> None:
        self._orders = orders
        self._calls = calls
        self._clock = clock
        self._peers = peers
        self._registry = registry
        self._shared = shared
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._progress: dict[str, _Progress] = {}

    async def run(self) -> None:
        """Finish interrupted updates and update the instances that lack their order, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            await self._keep_checking(tasks)

    async def read_instances(self, model: str) -> list[ProxyMonitor]:
        """Read the weights of a model's instances, and return those that respond."""
        monitors = self._orders.list_instances(model)
        errors = await _run_each(monitors, self._refresh)
        return [each for each in monitors if each.client.name not in errors]

    async def examine(self, monitor: ProxyMonitor, checkpoint: str) -> str:
        """Return the digest of a checkpoint as an instance sees it, or "". Raises KvferryError if it could not load it."""
        await await_while_alive(monitor, self._calls.check(monitor.client))
        if not checkpoint or monitor.wanted_revision is None:
            return ""
        reply = await self._orders.exchange(monitor, checkpoint)
        if reply.problem:
            where = Where(peer=monitor.client.name)
            raise PeerUnavailableError(f"the checkpoint {checkpoint!r} cannot be loaded", where=where, why=reply.problem)
        return reply.digest

    async def apply(self, order: WeightOrder, report: Report = lambda _: None) -> None:
        """Update the instances that respond, each at most once. Raises CancelledByCallerError if a newer order replaces it."""
        work = asyncio.create_task(self._apply(order, report))
        try:
            while not (await asyncio.wait([work], timeout=_POLL_SECONDS))[0]:
                self._require_current(order)
            work.result()
        finally:
            work.cancel()
            await asyncio.wait([work])

    @restarting("weight updates")
    async def _keep_checking(self, tasks: asyncio.TaskGroup) -> None:
        while True:
            await asyncio.sleep(_CHECK_SECONDS)
            for order in self._orders.list_all():
                is_free = not self._locks[order.model].locked() and self._orders.get_claim(order.model) is None
                if is_free and self._peers.is_oldest and self._has_work(order):
                    _ = tasks.create_task(self._repair(order))

    def _has_work(self, order: WeightOrder) -> bool:
        monitors = [each for each in self._orders.list_instances(order.model) if each.is_responding]
        batch = choose_batch(order, [self._describe(order, each) for each in monitors])
        if batch:
            return any(self._is_due(order, name) for name in batch)
        return not order.is_done and any(self._is_due(order, each.client.name) for each in monitors)

    async def _repair(self, order: WeightOrder) -> None:
        with surviving("weight updates"), contextlib.suppress(CancelledByCallerError):
            await self.apply(order)

    async def _apply(self, order: WeightOrder, report: Report) -> None:
        async with self._claim(order.model):
            order = self._require_current(order)
            tried: set[str] = set()
            while True:
                monitors = await self.read_instances(order.model)
                await self._resume_updated(order, monitors)
                standings = [self._describe(order, each) for each in monitors]
                wanted = choose_batch(order, standings)
                names = [name for name in wanted if name not in tried and self._is_due(order, name)]
                if not names:
                    break
                tried.update(names)
                num_updated = sum(each.loaded == order.version for each in standings)
                done = f"{num_updated} of {format_count(len(monitors), 'instance')} have {order.version}"
                batch = [each for each in monitors if each.client.name in names]
                await self._update(order, batch, partial(_report_step, report, done))
            if not wanted and not any(self._orders.get_failure(order, each.client.name) for each in monitors):
                await self._publish(replace(order, is_done=True), monitors)

    @contextlib.asynccontextmanager
    async def _claim(self, model: str) -> AsyncIterator[None]:
        """Wait until no other router or task works on a model, and keep them from it."""
        own_id = self._shared.router_id
        async with self._locks[model]:
            try:
                while (claim := self._orders.get_claim(model)) is None or claim.router != own_id:
                    if claim is None:
                        self._orders.set_claim(model, Claim(own_id))
                    else:
                        await asyncio.sleep(_CHECK_SECONDS)
                    await self._shared.sync_now()
                yield
            finally:
                if (claim := self._orders.get_claim(model)) and claim.router == own_id:
                    self._orders.set_claim(model, None)
            await self._shared.sync_now()

    async def _publish(self, order: WeightOrder, monitors: Sequence[ProxyMonitor]) -> None:
        """Make sure that the order outlasts this router."""
        self._orders.put(order)
        await self._shared.sync_now()
        await _run_each([each for each in monitors if each.wanted_revision is not None], self._orders.exchange)

    async def _update(self, order: WeightOrder, batch: Sequence[ProxyMonitor], report: Report) -> None:
        """Take instances through the steps of an update together. Those that fail a step leave the batch."""
        names = tuple(each.client.name for each in batch)
        self._orders.set_claim(order.model, Claim(self._shared.router_id, names))
        await self._publish(order, batch)
        steps: list[tuple[str, Callable[[ProxyMonitor], Awaitable[object]]]] = [("checking", partial(self._verify, order))]
        if not order.is_done:
            if order.in_flight is InFlight.WAIT:
                steps.append(("waiting for the requests of", self._wait_until_idle))
            steps.append(("pausing", partial(self._pause, order)))
        steps.append(("updating", partial(self._load, order)))
        remaining = list(batch)
        errors: dict[str, KvferryError] = {}
        for verb, step in steps:
            if remaining:
                report(f"{verb} {remaining[0].instance.label if len(remaining) == 1 else f'{len(remaining)} instances'}")
                errors |= await _run_each(remaining, step)
                remaining = [each for each in remaining if each.client.name not in errors]
        for name in names:
            self._record(order, name, errors.get(name))
        self._orders.set_claim(order.model, Claim(self._shared.router_id))

    async def _verify(self, order: WeightOrder, monitor: ProxyMonitor) -> None:
        """Fail unless an instance can load the order's weights. A trainer may have overwritten the checkpoint with later ones."""
        digest = await self.examine(monitor, order.checkpoint)
        if digest and order.digest not in ("", digest):
            what = f"the checkpoint {order.checkpoint!r} no longer has the weights {order.version!r}"
            raise PeerUnavailableError(what, where=Where(peer=monitor.client.name), hint="Give each version its own directory.")

    async def _wait_until_idle(self, monitor: ProxyMonitor) -> None:
        """Wait until the routers' requests have left an instance, so that a pause does not catch them between two instances."""
        name = monitor.client.name
        if self._peers.has_any():
            await asyncio.sleep(SPREAD_SECONDS)
        while not self._registry.is_engine_paused(name) and self._count_requests(name):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_SECONDS)

    def _count_requests(self, name: str) -> int:
        return self._registry.get_load(name) + self._peers.sum_work().get_sent(name).num_requests

    async def _pause(self, order: WeightOrder, monitor: ProxyMonitor) -> None:
        self._get_progress(order).resumed.discard(monitor.client.name)
        # A paused engine's requests cannot finish, so they are kept.
        is_frozen = order.in_flight is InFlight.WAIT and self._registry.is_engine_paused(monitor.client.name)
        in_flight = InFlight.KEEP if is_frozen else order.in_flight
        await await_while_alive(monitor, self._calls.pause(monitor.client, in_flight))

    async def _load(self, order: WeightOrder, monitor: ProxyMonitor) -> None:
        await await_while_alive(monitor, self._calls.load(monitor.client, order))
        await self._refresh(monitor)
        if monitor.weight_name != order.version:
            why = f"it reports {monitor.weight_name!r}" if monitor.weight_name else "it does not report its weights"
            hint = "Run it with this release of kvferry, and see its log."
            raise PeerUnavailableError("the update has had no effect", where=Where(peer=monitor.client.name), why=why, hint=hint)
        if not order.is_done:
            await self._resume(order, monitor)

    async def _resume_updated(self, order: WeightOrder, monitors: Sequence[ProxyMonitor]) -> None:
        """Resume the instances that may serve, because an interrupted or failed update may have left them paused."""
        resumed = self._get_progress(order).resumed
        usable = [each for each in monitors if each.weight_name and order.allows(each.weight_name)]
        paused = [each for each in usable if self._registry.is_engine_paused(each.client.name)]
        due = [] if order.is_done else [each for each in paused if each.client.name not in resumed]
        errors = await _run_each(due, partial(self._resume, order))
        for monitor in monitors:
            name = monitor.client.name
            needs_no_load = monitor.weight_name == order.version or not order.is_replayable
            if name in errors or needs_no_load:
                self._record(order, name, errors.get(name))

    async def _resume(self, order: WeightOrder, monitor: ProxyMonitor) -> None:
        await await_while_alive(monitor, self._calls.resume(monitor.client))
        self._get_progress(order).resumed.add(monitor.client.name)
        self._registry.set_paused(monitor.client.name, is_paused=False)
        self._registry.check_soon(monitor.client.name)

    async def _refresh(self, monitor: ProxyMonitor) -> None:
        try:
            await monitor.refresh_weights()
        finally:
            self._orders.apply_to(monitor)

    def _record(self, order: WeightOrder, name: str, error: KvferryError | None) -> None:
        progress = self._get_progress(order)
        self._orders.set_failure(order, name, str(error) if error else "")
        if error is None:
            progress.retry_seconds.pop(name, None)
            progress.retry_at.pop(name, None)
            return
        log.warning("cannot update the weights: %s", shown(instance=name, version=order.version, error=error))
        seconds = double_delay(progress.retry_seconds.get(name, 0.0), _MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS)
        progress.retry_seconds[name] = seconds
        progress.retry_at[name] = self._clock.now() + seconds

    def _describe(self, order: WeightOrder, monitor: ProxyMonitor) -> Standing:
        name = monitor.client.name
        has_failed = bool(self._orders.get_failure(order, name))
        return Standing(name, monitor.instance.role, monitor.weight_name, self._registry.is_engine_paused(name), has_failed)

    def _is_due(self, order: WeightOrder, name: str) -> bool:
        return self._clock.now() >= self._get_progress(order).retry_at.get(name, -math.inf)

    def _get_progress(self, order: WeightOrder) -> _Progress:
        progress = self._progress.get(order.model)
        if progress is None or progress.stamp != order.stamp:
            progress = self._progress[order.model] = _Progress(order.stamp)
        return progress

    def _require_current(self, order: WeightOrder) -> WeightOrder:
        """Return an order as it is in force, which may be done by now."""
        current = self._orders.get(order.model)
        if current is None or current.stamp != order.stamp:
            raise CancelledByCallerError("a later update has replaced this one")
        return current


async def _run_each(
    monitors: Sequence[ProxyMonitor], step: Callable[[ProxyMonitor], Awaitable[object]]
) -> dict[str, KvferryError]:
    """Run a step on all instances at once, and return the errors by instance."""
    errors = {}

    async def run(monitor: ProxyMonitor) -> None:
        try:
            await step(monitor)
        except KvferryError as error:
            errors[monitor.client.name] = error

    async with asyncio.TaskGroup() as tasks:
        for monitor in monitors:
            _ = tasks.create_task(run(monitor))
    return errors


def _report_step(report: Report, done: str, step: str) -> None:
    report(f"{done}; {step}")
