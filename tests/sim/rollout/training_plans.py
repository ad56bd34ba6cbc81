"""Gives some plans a trainer, with traffic and faults during its steps."""

from __future__ import annotations

from dataclasses import dataclass, replace
from random import Random

from tests.sim.rollout.plan import Event, Settings

PAUSE_MODES = {"vllm": ("abort", "wait", "keep"), "sglang": ("abort", "retract", "in_place")}
# No engine starts within the 2 s between two health checks, so a router notices each restart.
_FAULT_SECONDS = (3, 3, 8, 8, 45)


@dataclass(frozen=True)
class TrainingStep:
    """One version of the weights. A trainer that calls the engines itself uses ``mode`` and ``naming``, and others the rest.

    Attributes:
        delay: The time since the previous step.
        source: The request's field for the weights, "checkpoint" or "handle", or "clear".
        is_unusable: Every load of these weights fails.
        num_repeats: How often the trainer repeats a call that fails.
        patience: After this time it goes on to the next step, although its call has not returned.
        mode: That of the engines' pause, or "sleep".
        naming: It names the wanted version "before" or "after" the update, "like" an instance, or "never".
        is_local: Its checkpoint is a directory that the instances can examine.
        is_partial: Its weights lack a layer, which the engines accept.
        is_nan: Its weights load, and yield NaN.
        echoes: After each of these times, another caller makes the same call, whether or not the first has returned.
    """

    version: str
    delay: float
    source: str
    is_rolling: bool
    in_flight: str
    is_unusable: bool
    num_repeats: int
    patience: float | None
    mode: str
    naming: str
    is_local: bool = False
    is_partial: bool = False
    is_nan: bool = False
    echoes: tuple[float, ...] = ()


@dataclass(frozen=True)
class Training:
    """A trainer, and how the engines take its updates.

    Attributes:
        calls_engines: It updates the instances itself. Otherwise it has the routers do so.
        failures: The outcomes that a load can have besides success, until the last step has ended. It is "refused", leaves its
            engine "broken", fails on one "rank" that is not the first, or is so "slow" that it outlasts every timeout.
        rejects_in_pause: vLLM refuses new requests during some pauses, as it does from 0.36 on.
    """

    calls_engines: bool
    steps: tuple[TrainingStep, ...]
    load_seconds: float
    failures: tuple[str, ...]
    rejects_in_pause: bool

    def is_partial(self, weights):
        return any(each.is_partial and each.version == weights for each in self.steps)

    def is_nan(self, weights):
        return any(each.is_nan and each.version == weights for each in self.steps)


def add_trainer(plan, share):
    """Return the plan with a trainer, or None for all but that share of the seeds."""
    rng = Random(f"trainer {plan.seed}")
    if rng.random() >= share:
        return None
    is_calm = rng.random() < 0.25  # Only then can the routers be held to all that the manual says.
    training = _draw_training(plan.engine, rng, is_calm=is_calm)
    seconds = sum(each.delay + training.load_seconds + 2 for each in training.steps)
    slots = {name: (start, _simplify(settings)) for name, (start, settings) in plan.slots.items()}
    requests = [_draw_request(number, rng.choice(plan.requests), seconds, rng) for number in range(rng.randint(6, 12))]
    plan = replace(plan, training=training, slots=slots, requests=tuple(requests), events=())
    if rng.random() < 0.3:
        late = "b9" if plan.has_pool else rng.choice(("p9", "d9"))
        plan = replace(plan, slots=slots | {late: (rng.uniform(3, seconds + 3), Settings())})
    if is_calm:
        plan = replace(plan, router_stops=(), directory_losses=())
    else:
        events = [_draw_event(plan, seconds, rng) for _ in range(rng.choice((0, 1, 2, 2, 3, 4)))]
        plan = replace(plan, events=tuple(events))
    return plan if training.calls_engines else _add_mishaps(plan, seconds)


def _add_mishaps(plan, seconds):
    """Give most trainers that call the routers some bad weights, repeated calls, bad loads, or a time without instances."""
    rng = Random(f"mishaps 165 {plan.seed}")  # With this number, the seeds that the tests pin have none.
    if rng.random() < 0.3:
        return plan
    training = plan.training
    steps = []
    for step in training.steps:
        can_be_bad = step.source != "clear" and not step.is_unusable
        flaw = rng.choice(("", "", "partial", "nan")) if can_be_bad else ""
        is_nan = flaw == "nan" and step is not training.steps[-1]
        echoes = [rng.uniform(0, 2 * training.load_seconds + 1) for _ in range(rng.choice((0, 0, 0, 1, 2)))]
        steps.append(replace(step, is_local=rng.random() < 0.6, is_partial=flaw == "partial", is_nan=is_nan, echoes=(*echoes,)))
    failures = (*training.failures, *rng.choice(((), (), ("slow",), ("rank",))))
    events = plan.events
    if rng.random() < 0.25:
        slot = next(iter(plan.slots))
        events += (Event(rng.uniform(seconds / 2, seconds + 5), "scale_to_zero", slot, rng.choice((3, 8, 20)), Settings()),)
    return replace(plan, training=replace(training, steps=tuple(steps), failures=failures), events=events)


def _simplify(settings):
    """Keep only harmless differences. Other seeds have the rest, and the manual demands this release for an update."""
    return Settings(num_servers=settings.num_servers, num_ranks=settings.num_ranks)


def _draw_training(engine, rng, *, is_calm):
    num_steps = rng.choice((1, 2, 2, 3))
    naming = rng.choice(("before", "after", "like", "never"))
    steps = []
    for number in range(1, num_steps + 1):
        may_fail = number < num_steps and not is_calm
        step = TrainingStep(
            version=f"v{number}",
            delay=rng.uniform(0, 3) + 2 * (number == 1),
            source=rng.choice(("checkpoint", "handle")) if number == 1 or rng.random() < 0.85 else "clear",
            is_rolling=rng.random() < 0.35,
            in_flight=rng.choice(("wait", "wait", "keep", "abort")),
            is_unusable=may_fail and rng.random() < 0.15,
            num_repeats=rng.choice((0, 1, 3)),
            patience=rng.uniform(0, 3) if may_fail and rng.random() < 0.3 else None,
            mode=rng.choice((*PAUSE_MODES[engine], "sleep" if engine == "vllm" else "abort")),
            naming=naming,
        )
        steps.append(step)
    return Training(
        calls_engines=rng.random() < 0.3,
        steps=tuple(steps),
        load_seconds=rng.choice((0.05, 0.5, 0.5, 2, 2, 7)),
        failures=() if is_calm else rng.choice(((), (), ("refused",), ("refused", "broken"))),
        rejects_in_pause=rng.random() < 0.5,
    )


def _draw_request(number, model, seconds, rng):
    changes = {"max_tokens": rng.choice((rng.randint(1, 6), rng.randint(6, 20))), "cuts": (), "pause_seconds": 0.0}
    return replace(model, name=f"r{number}", at=rng.uniform(1.5, seconds + 5), **changes)


def _draw_event(plan, seconds, rng):
    """Draw a fault, at any time or at one of the engines' control calls."""
    actions = ["kill", "kill", "terminate", "hang", "freeze", "freeze", "pause", "restart_router", "restart_router"]
    actions += ["sleep"] if plan.engine == "vllm" else []
    actions += ["drain", "lose_directory"] if plan.is_discovered else []
    slot = rng.choice([*plan.slots])
    event = Event(rng.uniform(2, seconds + 3), rng.choice(actions), slot, rng.choice(_FAULT_SECONDS), plan.slots[slot][1])
    if rng.random() < 0.25:
        return event
    number = rng.randrange(3 * len(plan.slots) * len(plan.training.steps))
    return replace(event, at=rng.choice((0, 0.02, 0.3)), subject=rng.choice(("source", slot)), recovery=("call", number))
