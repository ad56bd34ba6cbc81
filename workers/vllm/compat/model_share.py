"""Attaches an identity label to the weights that ``--load-format model_share`` copies from one engine to another."""

from __future__ import annotations

from typing import Any

_ATTRIBUTE = "kvferry_weights"


def is_copied(worker: Any) -> bool:
    """Return whether a worker's weights come from a peer. If no peer can serve them, vLLM loads the model's files."""
    if worker.vllm_config.load_config.load_format != "model_share":
        return False
    from vllm.model_executor.model_loader import base_loader

    get_loader = getattr(base_loader, "get_bound_model_loader", lambda _: None)
    return type(get_loader(worker.get_model())).__name__ != "DefaultModelLoader"


def is_exported(worker: Any) -> bool:
    return _find_attributes(worker) is not None


def export_label(worker: Any, label: str) -> None:
    _find_attributes(worker)[_ATTRIBUTE] = label


def get_copied_label(worker: Any) -> str:
    return getattr(worker.get_model(), _ATTRIBUTE, "")


def _find_attributes(worker: Any) -> Any:
    """Return the attributes that vLLM's ``model_share`` sets on the model of each peer that copies this worker's weights.

    The result is None if the worker does not share its weights.
    """
    found = worker
    for name in ("model_share_engine", "seed", "state", "attrs"):
        found = getattr(found, name, None)
    return found
