"""The vLLM KV connector, which hands KV off between instances and shares it through the KV store.

vLLM loads ``connector``, which delegates to ``scheduler_side`` in the scheduler process and to ``worker_side`` in each rank.
"""

from __future__ import annotations

import logging
from importlib.metadata import PackageNotFoundError, version

from kvferry.errors import ConfigError
from kvferry.options import untested_engine_allowed

_SUPPORTED = ("0.31", "0.32")


def _require_supported_vllm() -> None:
    """Reject untested vLLM versions, because the connector API changes between minor releases."""
    try:
        installed = version("vllm")
    except PackageNotFoundError:  # Some modules are used without vLLM.
        return
    if ".".join(installed.split(".")[:2]) not in _SUPPORTED:
        what = f"kvferry's connector supports vLLM {' and '.join(_SUPPORTED)}, not {installed}"
        if not untested_engine_allowed():
            raise ConfigError(what, hint="Install one of those, or set KVFERRY_ALLOW_UNTESTED_ENGINE=1 to try this version.")
        logging.getLogger(__name__).warning("%s; compare the output with that of a single vLLM", what)


_require_supported_vllm()
