"""Requests that end the engines on which they run, and the checks that they end few engines and no other requests."""

from __future__ import annotations

import asyncio

from tests.sim.rollout.plan import Event

_ENGINE_DEAD = "EngineCore encountered an issue. See stack trace (above) for the root cause."
_DIAGNOSTICS_SECONDS = 5.0


async def run_hazard(world, instance, job, *, computes_prompt=False):
    """Crash an engine if its next step for a job is fatal, and then never return."""
    request = job.connection.history.request
    fatal = request.fatal
    if fatal is None:
        return
    is_fatal = {
        "prompt": computes_prompt,
        "step": not computes_prompt and job.num_steps + 1 == fatal.number,
        "token": not computes_prompt and len(job.outputs[0]) + 1 == fatal.number,
    }
    if not is_fatal[fatal.trigger]:
        return
    if not instance.crashed_by:
        instance.crashed_by = request.origin
        instance.scheduler.num_hangs += 1
        world.log(f"{request.name} CRASHES {instance.name}")
        world.totals["engines ended by a request"] += 1
        world.spawn(_die(world, instance, fatal))
    await asyncio.Future()


async def _die(world, instance, fatal):
    instance.note_fault()
    if fatal.hang_seconds:
        await asyncio.sleep(fatal.hang_seconds)
    if fatal.spares_server and world.plan.engine == "vllm":
        instance.scheduler.fail_all(500, _ENGINE_DEAD)
        await asyncio.sleep(0.001)
    elif fatal.spares_server:  # SGLang's signal handler blocks the API server while it collects diagnostics.
        instance.process.stop()
        await asyncio.sleep(_DIAGNOSTICS_SECONDS)
    await world.operators.kill(instance, Event(0.0, "kill", instance.slot, fatal.restart_seconds, instance.settings))


def check_run(world):
    """Judge a run whose requests have all ended."""
    for history in world.histories.values():
        # A router cannot tell the crash of an instance that is shutting down or drained from its exit. A drain that begins
        # between the crash and the exit moves the request away before the router learns of either.
        staying = [each for each in world.instances if not (each.is_terminating or each.left_at < each.died_at)]
        ended = [each.name for each in staying if each.crashed_by == history.name]
        if len(ended) > 2:
            world.report(f"spread: {history.name} has ended {', '.join(ended)}")
        if is_condemned(history):
            world.totals["refused retries" if history.request.retry_of else "fatal requests stopped"] += 1
            if sum(each.is_dead for each in world.instances) < 2:
                world.report(f"wrongly refused: {history.name}, although no two engines have died")
    if world.plan.spares_bystanders:
        world.totals["runs that must spare bystanders"] += 1
        for history in list_failed_bystanders(world):
            world.report(f"bystander lost: {history.name}: {history.error}")


def is_condemned(history):
    return "crashed two engines" in str(history.error)


def list_failed_bystanders(world):
    return [each for each in world.histories.values() if each.error and not each.request.fatal]
