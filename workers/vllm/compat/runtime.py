"""Finds the objects around a connector that vLLM does not pass to it."""

from __future__ import annotations

from typing import Any, NamedTuple

__all__ = ["ProcessGroups", "get_host_address", "get_process_groups", "is_default_quantization"]


class ProcessGroups(NamedTuple):
    """A rank's ``GroupCoordinator`` for tensor, pipeline and prefill context parallelism."""

    tp: Any
    pp: Any
    pcp: Any


def get_process_groups() -> ProcessGroups:
    from vllm.distributed.parallel_state import get_pcp_group, get_pp_group, get_tp_group

    return ProcessGroups(get_tp_group(), get_pp_group(), get_pcp_group())


def get_host_address() -> str:
    """Return the IP address by which vLLM knows this host."""
    from vllm.utils.network_utils import get_ip

    return str(get_ip())


def is_default_quantization(model: Any) -> bool:
    """Return whether the ``quantization_config`` of a ``ModelConfig`` is the one that its scheme's name implies."""
    from vllm.config.quantization import resolve_quantization_config

    return bool(model.quantization_config == resolve_quantization_config(model.quantization, None))
