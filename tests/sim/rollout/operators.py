"""Carries out a plan's events: departures, updates and faults."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import replace
from itertools import count

from tests.sim.rollout import checks, usefulness
from tests.sim.rollout.training_plans import PAUSE_MODES

_GRACE_SECONDS = 30.0  # Kubernetes kills a pod this long after SIGTERM.
_SLOWDOWN = 4


class Operators:
    """Each action takes its subject, which is an instance or a request's history, and its event."""

    def __init__(self, world):
        self._world = world
        self._recoveries = defaultdict(count)
        self._actions = []

    @property
    def is_idle(self):
        return all(each.done() for each in self._actions)

    def start(self):
        for event in self._world.plan.events:
            if event.recovery is None:
                self._world.spawn(self._run(event, {}))

    def disturb_recovery(self, trigger, history, target):
        """Start the events that wait for this attempt or query."""
        source = (history.list_owners() or history.attempts)[-1].instance
        self.start_triggered(trigger, {"source": source, "target": target, "request": history})

    def start_triggered(self, trigger, roles):
        number = next(self._recoveries[trigger])
        for event in self._world.plan.events:
            if event.recovery == (trigger, number):
                self._world.spawn(self._run(event, roles))

    async def _run(self, event, roles):
        world = self._world
        await asyncio.sleep(event.at)
        alive = {each.slot: each for each in world.instances if not each.is_dead}
        busy = [each for each in alive.values() if each.decodes and each.scheduler.jobs]
        named = alive | world.histories | roles | {"busy": world.rng.choice(busy or [None])}
        subjects = alive.values() if event.subject == "all" else [named.get(event.subject)]
        for subject in subjects:
            if subject in (*alive.values(), *world.histories.values()):
                world.log(f"{event.action.upper()} {subject.name} ({event.seconds} s)")
                self._actions.append(world.spawn(getattr(self, event.action)(subject, event)))

    async def drain(self, instance, event):
        instance.is_draining = True
        instance.announce()
        self._note_departure(instance)
        await asyncio.sleep(1)
        while instance.scheduler.jobs and not instance.is_dead:  # noqa: ASYNC110
            await asyncio.sleep(1)
        await self.terminate(instance, event)

    async def terminate(self, instance, event):
        if instance.is_dead or instance.is_terminating:
            return
        instance.is_terminating = True
        self._note_departure(instance)
        stopping = instance.process.start(instance.shut_down())
        await asyncio.wait([stopping], timeout=_GRACE_SECONDS)
        if stopping.done():
            checks.check_exit(self._world, instance)
        await self._replace(instance, event)

    async def kill(self, instance, event):
        instance.note_fault()
        await self._replace(instance, event)

    async def hang(self, instance, event):
        """Stop the scheduler, while the API servers go on."""
        instance.scheduler.num_hangs += 1
        instance.note_fault()
        await asyncio.sleep(event.seconds)
        instance.scheduler.num_hangs -= 1
        instance.note_trouble()

    async def freeze(self, instance, event):
        instance.process.stop()
        instance.note_fault()
        await asyncio.sleep(event.seconds)
        instance.process.go_on()
        instance.note_trouble()

    async def hang_and_die(self, instance, event):
        await self.hang(instance, event)
        await self.kill(instance, event)

    async def slow_down(self, instance, event):
        instance.scheduler.slowdown = _SLOWDOWN
        await asyncio.sleep(event.seconds)
        instance.scheduler.slowdown = 1

    async def lose_sidecar(self, instance, event):
        instance.num_sidecar_losses += 1
        instance.note_trouble()
        await asyncio.sleep(event.seconds)
        instance.num_sidecar_losses -= 1
        instance.note_trouble()

    async def pause(self, instance, event):
        """Pause an instance in any mode, whatever else happens to it."""
        mode = self._world.trainer.rng.choice(PAUSE_MODES[self._world.plan.engine])
        await self._suspend(instance, event, instance.control.pause(mode))

    async def sleep(self, instance, event):
        await self._suspend(instance, event, instance.control.sleep())

    async def restart_router(self, _, event):
        """Kill the router that has got the trainer's last call, or the oldest, and start another one only afterwards."""
        world = self._world
        running = await world.wait_for_routers()
        called = [each.router for each in world.trainer.updates if each.router in running]
        await world.stop_router(called[-1] if called else running[0], is_killed=True)
        await world.start_router(event.seconds / 8)

    async def scale_to_zero(self, _, event):
        """Stop all instances, and restart a router before new ones start."""
        world = self._world
        world.totals["scalings to zero"] += 1
        alive = [each for each in world.instances if not each.is_dead]
        replacing = [self.kill(each, replace(event, successor=world.plan.slots[each.slot][1])) for each in alive]
        await asyncio.gather(*replacing, self.restart_router(None, event))

    async def lose_directory(self, _, event):
        if not self._world.directory.is_down:
            await self._world.directory.restart(event.seconds / 4)

    async def load_checkpoint(self, instance, event):
        """Load weights that are announced, but late."""
        weights = await self._update_weights(instance, event)
        await asyncio.sleep(self._world.rng.choice((0, 1, 5)))
        if instance.settings.weights == weights:
            instance.announced_weights = weights
            instance.announce()
            instance.change()

    async def stream_named_weights(self, instance, event):
        await self._update_weights(instance, event)

    async def stream_unknown_weights(self, instance, event):
        await self._update_weights(instance, event)
        instance.weights_name = self._world.draw_name()

    async def replace_adapter(self, instance, event):
        instance.change(adapter="y" if instance.settings.adapter == "x" else "x")

    async def unload_adapter(self, instance, event):
        instance.change(adapter="")

    async def toggle_proxy(self, instance, event):
        instance.change(drops_headers=not instance.settings.drops_headers)
        instance.note_trouble()

    async def abort(self, history, event):
        """Send the engine's abort call with the client's ID to every instance."""
        history.was_aborted = True
        owners = [each for each in history.list_owners() if each.is_open]
        history.must_abort |= bool(owners) and all(each.job.list_unfinished() for each in owners)
        for instance in self._world.instances:
            for job in instance.scheduler.jobs:
                job.is_aborted |= job.id == history.name

    async def disconnect(self, history, event):
        if history.router and not history.task.done():
            history.has_left = True
            history.task.cancel()

    async def _update_weights(self, instance, event):
        """Switch between two steps, after a pause that keeps the requests. Return the new weights."""
        instance.scheduler.num_pauses += 1
        instance.change()
        seconds = event.seconds / 10
        instance.pauses.append((self._world.now(), self._world.now() + seconds))
        await asyncio.sleep(seconds)
        instance.scheduler.num_pauses -= 1
        weights = {"A": "B", "B": "C", "C": "A"}[instance.settings.weights]
        instance.change(weights=weights)
        instance.weights_name = weights
        return weights

    async def _suspend(self, instance, event, pausing):
        call = instance.process.start(pausing)
        await asyncio.sleep(event.seconds)
        while not (call.done() or instance.is_dead):  # noqa: ASYNC110
            await asyncio.sleep(1)
        if not instance.control.is_in_update:
            instance.process.start(instance.control.wake_up())

    def _note_departure(self, instance):
        if not instance.is_leaving:
            instance.left_at = self._world.now()
            if not self._world.trainer:
                usefulness.expect_moves(self._world, instance)

    async def _replace(self, instance, event):
        if not instance.is_dead:
            instance.exit()
            await self._world.start_instance(instance.slot, event.seconds, event.successor)
