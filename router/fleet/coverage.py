"""Decides for each model whether its requests can be disaggregated. Pure."""

from __future__ import annotations

from typing import NamedTuple

from kvferry.router.fleet.instances import ANY_MODEL, VLLM
from kvferry.router.fleet.registry import Registry

_OUTAGE = "its requests cannot be served"


class Coverage(NamedTuple):
    """A model's ready instances. One with both roles counts twice. ``why`` is None if a prefill and a decode instance fit."""

    num_prefill: int
    num_decode: int
    why: str | None

    @property
    def is_outage(self) -> bool:
        """Whether the model's requests fail, rather than run without disaggregation."""
        return self.why is not None and self.why.endswith(_OUTAGE)


def assess_models(registry: Registry) -> dict[str, Coverage]:
    """Return the coverage of each model and adapter that an instance lists."""
    listed = registry.list_models()
    found = dict[str, Coverage]()
    named = {engine for engine, model in listed if model != ANY_MODEL}
    for engine, model in listed:
        if model == ANY_MODEL and engine in named:  # An instance with unknown models is counted under every named model.
            continue
        num_prefill, num_decode = (len(set(registry.list_ready(model, engine, side))) for side in (0, 1))
        why = None if any(registry.find_ready(model, engine)) else _explain(registry, engine, model, num_prefill, num_decode)
        other = found.get(model, Coverage(0, 0, None))  # Two kinds of engine may serve one model.
        found[model] = Coverage(other.num_prefill + num_prefill, other.num_decode + num_decode, other.why or why)
    return found


def list_gaps(registry: Registry) -> list[str]:
    """Return a sentence for each model whose requests cannot be disaggregated."""
    return [each.why for each in assess_models(registry).values() if each.why]


def explain_pause(registry: Registry, model: str) -> str | None:
    """Return a sentence if all ready instances of one of a model's roles are paused. That is deliberate, so it is not a gap."""
    for engine in [engine for engine, listed in registry.list_models() if listed == model]:
        for side, role in enumerate(("prefill", "decode")):
            if (names := registry.list_ready(model, engine, side)) and all(registry.records[name].is_paused for name in names):
                return f"all of its {role} instances are paused"
    return None


def list_outdated_models(registry: Registry) -> list[str]:
    """Return the models that cannot serve, because all ready instances of a role that they need lack the wanted weights."""
    found = []
    for engine, model in registry.list_models():
        for side in (1,) if engine == VLLM else (0, 1):
            names = registry.list_ready(model, engine, side)
            if names and all(name in registry.outdated for name in names):
                found.append(model)
    return list(dict.fromkeys(found))


def _explain(registry: Registry, engine: str, model: str, num_prefill: int, num_decode: int) -> str:
    lacking = [role for side, role in enumerate(("prefill", "decode")) if not registry.is_listed(model, engine, side)]
    if lacking:
        gap = f"no {lacking[0]} instance"
    elif num_prefill and num_decode:
        gap = "no compatible prefill and decode instances"
    else:
        gap = f"no ready {'decode' if num_prefill else 'prefill' if num_decode else 'prefill and decode'} instance"
    effect = "its decode instances run the prefills" if engine == VLLM and num_decode else _OUTAGE
    return f"{f'model {model}' if model else 'the model'} has {gap}, so {effect}"
