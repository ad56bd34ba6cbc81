"""Lets a short prompt of a tenant within its share bypass the prefill queue that another tenant keeps full. Pure.

A prefill instance finishes its current step first, and then shares the next one between all waiting prompts. For a short
prompt, that takes several times its own prefill. On a decode instance, it costs each stream a few steps.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.forecast import Forecast, Prediction

_MAX_STALLED_STEPS = 4
# A decode instance takes no more such prompts once it has spent this fraction of its recent time on prefills.
_MAX_BUSY_FRACTION = 0.1


def find_shortcut(chosen: Prediction, decodes: Iterable[Record], forecast: Forecast, now: float) -> Prediction | None:
    """Return a brief local prefill that has a lower TTFT than the ``chosen`` option, if there is one."""
    best = chosen
    for record in decodes:
        plan = forecast.plan_prefill(record)
        if plan.compute > _MAX_STALLED_STEPS * forecast.predict_step(record):
            continue
        if record.backlog.activity.get_busy_fraction(now) > _MAX_BUSY_FRACTION:
            continue
        local = forecast.predict(plan, record)
        if local.ttft < best.ttft:
            best = local
    return None if best is chosen else best
