"""The vLLM KV connector, which hands KV off between instances and shares it through the KV store.

vLLM loads ``connector``, which delegates to ``scheduler_side`` in the scheduler process and to ``worker_side`` in each rank.
"""

from __future__ import annotations

from importlib.metadata import PackageNotFoundError, version

from kvferry.errors import ConfigError

_SUPPORTED = ("0.31", "0.32")


def _require_supported_vllm() -> None:
    """Reject untested vLLM versions, because the connector API changes between minor releases."""
    try:
        installed = version("vllm")
    except PackageNotFoundError:  # Some modules are used without vLLM.
        return
    if ".".join(installed.split(".")[:2]) not in _SUPPORTED:
        known = " and ".join(_SUPPORTED)
        raise ConfigError(f"kvferry's connector supports vLLM {known}, not {installed}", hint=f"Install one of {known}.")


_require_supported_vllm()
