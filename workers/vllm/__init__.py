"""The connector by which vLLM's engines hand the KV of prompts to each other through kvferry's daemons.

``connector`` is what vLLM loads; ``scheduler_side`` and ``worker_side`` are its two halves, which live in different processes;
``orders``, ``outgoing``, ``params``, ``prefixes`` and ``views`` decide, and know nothing of vLLM.
"""

from __future__ import annotations

from importlib.metadata import PackageNotFoundError, version

from kvferry.errors import ConfigError

_KNOWN = ("0.31", "0.32")


def _require_known() -> None:
    """vLLM's contract with connectors changes between its minor versions, which would show as anything."""
    try:
        installed = version("vllm")
    except PackageNotFoundError:  # what needs no vLLM is used without it
        return
    if ".".join(installed.split(".")[:2]) not in _KNOWN:
        known = " and ".join(_KNOWN)
        raise ConfigError(f"kvferry's connector supports vLLM {known}, not {installed}", hint=f"Install one of {known}.")


_require_known()
