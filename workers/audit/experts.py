"""Tells whether a model is a mixture of experts, whose KV has more noise than its number formats explain. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

# Models spell this setting num_experts, num_local_experts, n_routed_experts or moe_num_experts, among others.
_NUM_EXPERTS = re.compile(r"(^|_)(n|num)_(\w+_)?experts?$")


def describe_experts(config: Any) -> dict[str, str]:
    """Return the entry of an engine's details that the router's estimate of noise reads, given the transformers config."""
    return {"has_experts": str(_has_experts(config.to_dict()))}


def _has_experts(settings: Mapping[Any, Any]) -> bool:
    for name, value in settings.items():
        if isinstance(value, Mapping):
            if _has_experts(value):
                return True
        elif _NUM_EXPERTS.search(str(name)) and value not in (None, 0, 1):
            return True
    return False
