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
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from kvferry.clock import Clock
from kvferry.common.backoff import double_delay
from kvferry.common.logs import shown
from kvferry.common.protocol.wanted_weights import Copy, Reply
from kvferry.common.supervisor import restarting, surviving
from kvferry.errors import CancelledByCallerError, KvferryError, PeerUnavailableError, Where
from kvferry.router.admission.peers import Peers
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.weights.calls import MAX_CHECK_SECONDS, WeightCalls, await_while_alive
from kvferry.router.backends.proxy.weights.leases import Leases
from kvferry.router.backends.proxy.weights.orders import WeightOrders
from kvferry.router.backends.proxy.weights.plan import InFlight, Standing, WeightOrder, choose_batch, describe_progress
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.fleet.registry import Registry
from kvferry.router.shared.state import SPREAD_SECONDS, SharedState

log = logging.getLogger(__name__)

_CHECK_SECONDS = 0.5
_POLL_SECONDS = 0.05
_MIN_RETRY_SECONDS = 1.0
_MAX_RETRY_SECONDS = 60.0
# An update goes on without an instance that takes longer to report its weights, and catches up on it afterwards.
_STRAGGLER_SECONDS = 5.0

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
        self._leases = Leases(orders, clock=clock, shared=shared)
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._progress: dict[str, _Progress] = {}

    async def run(self) -> None:
        """Finish interrupted updates and update the instances that lack their order, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            await self._keep_checking(tasks)

    async def read_instances(self, model: str) -> list[ProxyMonitor]:
        """Read the weights of a model's instances, and return those that respond and are not shutting down."""
        monitors = self._orders.list_instances(model)
        errors = await _run_each(monitors, self._refresh_briefly)
        if len(errors) == len(monitors):
            errors = await _run_each(monitors, self._refresh)
        return [each for each in monitors if each.client.name not in errors and not each.is_leaving]

    async def examine(self, monitor: ProxyMonitor, checkpoint: str, handle: str) -> Reply:
        """Return the digests of a checkpoint and of the instance's first one. Raises KvferryError if a load would fail."""
        await self._check(monitor)
        if monitor.wanted_revision is None:
            return Reply(Copy())
        reply = await await_while_alive(monitor, self._orders.exchange(monitor, checkpoint, handle))
        if reply.problem:
            where = Where(peer=monitor.client.name)
            source = "the handle" if handle else f"the checkpoint {checkpoint!r}"
            raise PeerUnavailableError(f"{source} cannot be loaded", where=where, why=reply.problem)
        return reply

    async def issue(self, order: WeightOrder, report: Report = lambda _: None) -> None:
        """Put a new order in force, and apply it. Raises CancelledByCallerError if a newer order replaces it."""
        previous = self._orders.get(order.model)
        held = previous.held & self._orders.list_tags() if previous else frozenset()
        self._orders.put(replace(order, routers=self._leases.list_queue(previous), held=held))
        await self._apply(order, report)

    async def roll_back(self, order: WeightOrder) -> WeightOrder | None:
        """If an order has failed and no instance has its weights, put the previous one back in force and return it."""
        order = self._leases.require_current(order)
        monitors = self._orders.list_instances(order.model)
        has_failed = any(self._orders.get_failure(order, each.client.name) for each in monitors)
        if order.fallback is None or not has_failed or any(each.weight_name == order.version for each in monitors):
            return None
        self._orders.abandon(order)
        # With the lowest stamp that will do, it cannot replace a later call of which this router does not know yet.
        restored = replace(order.fallback, stamp=order.next_stamp)
        await self.issue(restored)
        return restored

    @restarting("weight updates")
    async def _keep_checking(self, tasks: asyncio.TaskGroup) -> None:
        while True:
            await asyncio.sleep(_CHECK_SECONDS)
            for order in self._orders.list_all():
                if self._locks[order.model].locked():
                    continue
                if self._leases.is_own(order):  # Another router has issued the order before it saw this one finish.
                    self._leases.release(order.model)
                elif self._leases.is_free(order) and self._peers.is_oldest and self._has_work(order):
                    _ = tasks.create_task(self._repair(order))

    def _list_responding(self, model: str) -> list[ProxyMonitor]:
        return [each for each in self._orders.list_instances(model) if each.is_responding and not each.is_leaving]

    def _has_work(self, order: WeightOrder) -> bool:
        monitors = self._list_responding(order.model)
        due = [each for each in monitors if self._is_due(order, each.client.name)]
        if any(each.client.tag in order.held and not self._must_stay_paused(order, each) for each in due):
            return True
        batch = choose_batch(order, [self._describe(order, each) for each in monitors])
        if batch:
            return any(self._is_due(order, name) for name in batch)
        return not order.is_done and bool(due)

    async def _repair(self, order: WeightOrder) -> None:
        with surviving("weight updates"), contextlib.suppress(CancelledByCallerError):
            await self._apply(order, lambda _: None)
            await self.roll_back(order)

    async def _apply(self, order: WeightOrder, report: Report) -> None:
        """Update the instances that respond, while no other router or task does."""
        async with self._locks[order.model]:
            has_finished = False
            while not has_finished:
                await self._leases.acquire(order)
                has_finished = await self._work_under_lease(order, report)
        await self._publish([each for each in self._orders.list_instances(order.model) if each.is_responding])

    async def _work_under_lease(self, order: WeightOrder, report: Report) -> bool:
        """Return False if another router takes the lease first."""
        work = asyncio.create_task(self._update_all(order, report))
        try:
            while not (await asyncio.wait([work], timeout=_POLL_SECONDS))[0]:
                if not self._leases.renew(order):
                    return False
            work.result()
            return True
        except _LeaseLostError:
            return False
        finally:
            work.cancel()
            self._leases.release(order.model)
            await asyncio.wait([work])

    async def _update_all(self, order: WeightOrder, report: Report) -> None:
        """Update each instance at most once."""
        tried: set[str] = set()
        await self._shared.sync_now()
        is_fresh = True
        while True:
            # Health checks keep the rest current during a roll, so only its first and last round read every instance.
            if is_fresh:
                monitors = await self.read_instances(order.model)
                await self._resume_updated(self._require_lease(order), monitors)
            else:
                monitors = self._list_responding(order.model)
                updated = [each for each in monitors if each.weight_name == order.version]
                order = self._require_lease(order)
                await self._resume_updated(order, [each for each in updated if each.client.tag in order.held])
            order = self._require_lease(order)
            standings = [self._describe(order, each) for each in monitors]
            wanted = choose_batch(order, standings)
            names = [name for name in wanted if name not in tried and self._is_due(order, name)]
            if not names and is_fresh:
                break
            is_fresh = not names
            if is_fresh:
                continue
            tried.update(names)
            num_updated = sum(each.loaded == order.version for each in standings)
            done = describe_progress(order.version, num_updated, len(monitors))
            batch = [each for each in monitors if each.client.name in names]
            await self._update(order, batch, partial(_report_step, report, done))
        has_failed = any(self._orders.get_failure(order, each.client.name) for each in monitors)
        # Until an instance has loaded the weights, they may be unusable, and the order needs its fallback.
        is_untried = order.is_replayable and not any(each.weight_name == order.version for each in monitors)
        if not (order.is_done or wanted or has_failed or is_untried):
            # A router that has been replaced or has stopped may have paused the others without a record.
            silent = {each.client.tag for each in self._orders.list_instances(order.model) if each not in monitors}
            self._orders.edit(order.model, is_done=True, held=order.held | silent, fallback=None)

    async def _publish(self, monitors: Sequence[ProxyMonitor]) -> None:
        """Make sure that the order outlasts this router, and learn of a newer one."""
        await self._shared.sync_now()
        await _run_each(monitors, self._orders.compare)

    async def _update(self, order: WeightOrder, batch: Sequence[ProxyMonitor], report: Report) -> None:
        """Prepare instances together, and then update each at its own pace. Those that fail a step leave the batch."""
        steps: list[tuple[str, Callable[[ProxyMonitor], Awaitable[object]]]] = [("checking", partial(self._verify, order))]
        if not order.is_done:
            self._orders.edit(order.model, held=order.held | {each.client.tag for each in batch})
            if order.in_flight is InFlight.WAIT:
                steps.append(("waiting for the requests of", self._wait_until_idle))
        steps.append(("updating", partial(self._load, order)))
        await self._publish(batch)
        remaining = list(batch)
        for verb, step in steps:
            if remaining:
                self._require_lease(order)
                report(f"{verb} {remaining[0].instance.label if len(remaining) == 1 else f'{len(remaining)} instances'}")
                errors = await _run_each(remaining, step)
                for name, error in errors.items():
                    self._record(order, name, error)
                remaining = [each for each in remaining if each.client.name not in errors]
        for monitor in remaining:
            self._record(order, monitor.client.name, None)

    async def _check(self, monitor: ProxyMonitor) -> None:
        await await_while_alive(monitor, self._calls.check(monitor.client), MAX_CHECK_SECONDS)

    async def _verify(self, order: WeightOrder, monitor: ProxyMonitor) -> None:
        """Fail unless an instance can load the order's weights. A trainer may have overwritten the checkpoint with later ones."""
        reply = await self.examine(monitor, order.checkpoint, order.handle)
        if order.known and reply.origin and reply.origin not in order.known:
            what = "the instance has started from a checkpoint that the fleet has never had"
            hint = f"Run `kvferry weights --clear` to deploy it, or repeat the command for {order.version!r} to replace it."
            raise PeerUnavailableError(what, where=Where(peer=monitor.client.name), hint=hint)
        if reply.digest and order.digest not in ("", reply.digest):
            what = f"the checkpoint {order.checkpoint!r} no longer has the weights {order.version!r}"
            raise PeerUnavailableError(what, where=Where(peer=monitor.client.name), hint="Give each version its own directory.")

    async def _wait_until_idle(self, monitor: ProxyMonitor) -> None:
        """Wait until the routers' requests have left an instance, so that a pause does not catch them between two instances."""
        name = monitor.client.name
        if self._peers.has_any():
            await asyncio.sleep(SPREAD_SECONDS)
        while not self._registry.is_engine_paused(name) and self._count_requests(name):
            record = self._registry.records.get(name)
            if record is None or not record.is_ready:  # Its requests may never end, and the other instances wait for it.
                raise PeerUnavailableError("the instance has failed before its update", where=Where(peer=name))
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
        if not order.is_done:
            await self._pause(order, monitor)
            await self._check(monitor)  # It may have been put to sleep while its requests finished.
        await await_while_alive(monitor, self._calls.load(monitor.client, order))
        await self._refresh(monitor)
        if monitor.weight_name != order.version:
            why = f"it reports {monitor.weight_name!r}" if monitor.weight_name else "it does not report its weights"
            hint = "Run it with this release of kvferry, and see its log."
            raise PeerUnavailableError("the update has had no effect", where=Where(peer=monitor.client.name), why=why, hint=hint)
        if monitor.client.tag in order.held or not order.is_done:
            await self._resume(order, monitor)

    async def _resume_updated(self, order: WeightOrder, monitors: Sequence[ProxyMonitor]) -> None:
        """Resume the instances that may serve, because an interrupted or failed update may have left them paused."""
        resumed = self._get_progress(order).resumed
        running = {each.client.tag for each in monitors if not self._registry.is_engine_paused(each.client.name)}
        paused = [each for each in monitors if each.client.tag not in running and not self._must_stay_paused(order, each)]
        due = [each for each in paused if each.client.tag in order.held or not (order.is_done or each.client.name in resumed)]
        # A replaced update may have resumed these without a record. A hung engine may also not have run its pause yet.
        held = [each for each in monitors if each.client.tag in order.held & running]
        due += [each for each in held if order.is_done or each.weight_name == order.version]
        errors = await _run_each(due, partial(self._resume, order))
        for monitor in monitors:
            name = monitor.client.name
            needs_no_load = monitor.weight_name == order.version or not order.is_replayable
            if name in errors or needs_no_load:
                self._record(order, name, errors.get(name))

    def _must_stay_paused(self, order: WeightOrder, monitor: ProxyMonitor) -> bool:
        may_serve = bool(monitor.weight_name) and order.allows(monitor.weight_name)
        return self._registry.is_engine_paused(monitor.client.name) and not may_serve

    async def _resume(self, order: WeightOrder, monitor: ProxyMonitor) -> None:
        await self._check(monitor)  # An engine that is asleep would crash in its next step.
        await await_while_alive(monitor, self._calls.resume(monitor.client))
        self._get_progress(order).resumed.add(monitor.client.name)
        self._registry.set_paused(monitor.client.name, is_paused=False)
        self._release(order, {monitor.client.tag})
        self._registry.check_soon(monitor.client.name)

    def _release(self, order: WeightOrder, tags: set[str]) -> None:
        """Record that instances are not paused for an update any more."""
        current = self._orders.get(order.model)
        if current and current.stamp == order.stamp and self._leases.is_own(current) and current.held & tags:
            self._orders.edit(order.model, held=current.held - tags)

    async def _refresh(self, monitor: ProxyMonitor) -> None:
        try:
            await monitor.refresh_weights()
            await self._orders.compare(monitor)
        finally:
            self._orders.apply_to(monitor)

    async def _refresh_briefly(self, monitor: ProxyMonitor) -> None:
        try:
            async with running_timeout(_STRAGGLER_SECONDS):
                await self._refresh(monitor)
        except TimeoutError:
            raise PeerUnavailableError(
                "the instance has not reported its weights", where=Where(peer=monitor.client.name)
            ) from None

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
        is_paused = self._registry.is_engine_paused(name)
        has_failed = bool(self._orders.get_failure(order, name))
        is_held = monitor.client.tag in order.held
        return Standing(name, monitor.instance.role, monitor.weight_name, is_paused, has_failed, is_held)

    def _is_due(self, order: WeightOrder, name: str) -> bool:
        return self._clock.now() >= self._get_progress(order).retry_at.get(name, -math.inf)

    def _get_progress(self, order: WeightOrder) -> _Progress:
        progress = self._progress.get(order.model)
        if progress is None or progress.stamp != order.stamp:
            progress = self._progress[order.model] = _Progress(order.stamp)
        return progress

    def _require_lease(self, order: WeightOrder) -> WeightOrder:
        """Return an order with its latest edits, if this router may still apply it."""
        current = self._leases.require_current(order)
        if not self._leases.is_own(current):
            raise _LeaseLostError
        return current


class _LeaseLostError(Exception):
    """Another router has taken over an update."""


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
