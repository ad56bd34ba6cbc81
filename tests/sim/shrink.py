"""From a run that broke something to a smaller one that still does."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields, replace

from tests.sim.faults import NONE, Faults, without
from tests.sim.world import Plan, Result, run


def shrunk(result: Result) -> Result:
    """Leave out whatever can be left out, one thing after the other, as long as something is still violated."""
    smaller = True
    while smaller:
        smaller = False
        for plan in _smaller(result.plan):
            attempt = run(plan)
            if attempt.violations:
                result = attempt
                smaller = True
                break
    return result


def replay_line(plan: Plan) -> str:
    """The command that runs ``plan`` again."""
    faults = " ".join(f"{name}={value:g}" for name, value in _on(plan.faults))
    return f"make sim SEED={plan.seed} ARGS=\"--requests {plan.requests} --faults '{faults}'\""


def _smaller(plan: Plan) -> Iterator[Plan]:
    for name, _ in _on(plan.faults):
        yield replace(plan, faults=without(plan.faults, name))
    for name, value in _on(plan.faults):
        if isinstance(value, int) and value > 1:
            yield replace(plan, faults=replace(plan.faults, **{name: value - 1}))
    for requests in (plan.requests // 2, plan.requests - 1):
        if 0 <= requests < plan.requests:
            yield replace(plan, requests=requests)


def _on(faults: Faults) -> list[tuple[str, int | float]]:
    return [
        (field.name, getattr(faults, field.name))
        for field in fields(Faults)
        if getattr(faults, field.name) != getattr(NONE, field.name)
    ]
