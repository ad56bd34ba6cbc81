"""Finds the instances whose context is too short for a request, if others of its model have a longer one.

Such an instance would refuse the request, or end its response early. The longest ones always remain, because only an engine
can tell for certain that a request does not fit.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.payloads.bodies import is_batch, measure_prompt
from kvferry.router.payloads.raw import Raw
from kvferry.router.scheduling.demand import Demand
from kvferry.router.scheduling.forecast import TOKENS_PER_MEDIUM

# A prompt's length may be an estimate. This margin also leaves room for a response that has no limit.
_PROMPT_MARGIN = 1.25
# The engines word this differently on each API. A false match costs one attempt.
_OVERFLOW = re.compile(rb"(context|model|allowed) length|max_model_len|too (long|large)")


def is_overflow(refusal: bytes) -> bool:
    return _OVERFLOW.search(refusal) is not None


def find_too_short(
    backend: ProxyBackend[ProxyMonitor], demand: Demand, body: Mapping[str, Any], *, has_overflowed: bool
) -> frozenset[str]:
    """Return the names of the instances to avoid. After one has refused the request for its length, only the longest remain."""
    if len({each.max_context_tokens for each in backend.monitors.values()}) < 2:
        return frozenset()
    prefills = _list_contexts(backend, demand, side=0)
    decodes = _list_contexts(backend, demand, side=1)
    if not decodes:
        return frozenset()

    if is_batch(body):
        demand = _narrow_to_longest(demand, body)
    num_prompt_tokens = math.inf if has_overflowed else _estimate_prompt(backend, demand, next(iter(decodes)))
    num_tokens = num_prompt_tokens + max(demand.max_output_tokens, demand.min_output_tokens)
    min_decode = min(num_tokens, max(decodes.values()))
    # SGLang's prefill instance checks the output's limit too. On vLLM, a decode instance can compute the prompt instead.
    min_prefill = min(num_tokens if demand.needs_handoff else num_prompt_tokens, max(prefills.values(), default=0))
    if has_overflowed and not (demand.needs_handoff or demand.is_prefill_only):
        min_prefill = min_decode

    names = {name for name, context in decodes.items() if context < min_decode}
    names.update(name for name, context in prefills.items() if context < min_prefill and name not in decodes)
    return frozenset(names)


def find_unready_longer(backend: ProxyBackend[ProxyMonitor], demand: Demand, body: Mapping[str, Any]) -> str | None:
    """Return an instance that is not ready, has a longer context than the ready ones, and would probably accept the request."""
    if is_batch(body):
        demand = _narrow_to_longest(demand, body)
    ready = [_list_contexts(backend, demand, side) for side in (0, 1)]
    for name, monitor in backend.monitors.items():
        instance = monitor.instance
        context = monitor.max_context_tokens
        alternatives = ready[instance.role.decodes]
        if demand.model not in instance.models or not max(alternatives.values(), default=math.inf) < context < math.inf:
            continue
        if _estimate_prompt(backend, demand, name) / _PROMPT_MARGIN < context:
            return name
    return None


def _narrow_to_longest(demand: Demand, body: Mapping[str, Any]) -> Demand:
    """Return a batch's demand with the size of its longest prompt, or of its average one if the batch is too large to parse."""
    prompts = body.get("prompt") or body.get("text") or body["input_ids"]
    if type(prompts) is Raw:
        num_tokens = 0
        num_bytes = len(prompts.text) // prompts.num_items
    else:
        num_tokens, num_bytes = max(measure_prompt({"prompt": each}) for each in prompts)
    return replace(demand, prompt_tokens=num_tokens, prompt_bytes=num_bytes, num_media=demand.num_media // demand.num_samples)


def _list_contexts(backend: ProxyBackend[ProxyMonitor], demand: Demand, side: int) -> dict[str, float]:
    """Return the known context lengths of the ready prefill (side 0) or decode (side 1) instances."""
    contexts = {}
    for name in backend.registry.list_ready(demand.model, demand.engine, side):
        monitor = backend.monitors.get(name)
        if monitor and monitor.max_context_tokens < math.inf:
            contexts[name] = monitor.max_context_tokens
    return contexts


def _estimate_prompt(backend: ProxyBackend[ProxyMonitor], demand: Demand, name: str) -> float:
    """Return a generous estimate of the prompt's tokens on the instance ``name``."""
    profile = backend.scheduler.get_profile(backend.monitors[name].instance)
    num_tokens = demand.prompt_tokens or demand.prompt_bytes * profile.tokens_per_byte.value
    return _PROMPT_MARGIN * max(num_tokens, demand.num_media * TOKENS_PER_MEDIUM)
