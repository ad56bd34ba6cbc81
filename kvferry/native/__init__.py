"""The native core: kvferry's one compiled module, which serves the data plane, the store and the router.

This package holds its C++ sources and loads it. The core is optional, and each owner has a module that exposes its part:

========================================  ==================================================  ===============================
Sources                                   Job                                                 Exposed by
========================================  ==================================================  ===============================
``endpoint``, ``shm``, ``tcp``, ``rdma``  Move KV over links, on the threads of ``common``    ``kvferry.transfer.native``
``doorbell``                              The ring between an engine and its sidecar          ``kvferry.transfer.native``
``pool``                                  Per-block state, values and the directory's entries ``kvferry.kvstore.native_pool``
``relay``                                 Forward streams from engines to clients             ``kvferry.router.native``
``prompts``                               Scan JSON bodies, and compare their prompts         ``kvferry.router.native``
``prompts/hashing.hpp``                   Hash tokens into block keys                         ``kvferry.common.prefixes``
``baselines``                             Measure the limits of the hardware                  ``kvferry.bench.transfer``
========================================  ==================================================  ===============================

``bindings`` is the Python API of all of them.
"""

from __future__ import annotations

import importlib
from types import ModuleType
from typing import TYPE_CHECKING

from kvferry.common.options import native_allowed, native_required


def _load() -> tuple[ModuleType | None, str]:
    """Return the compiled module, or None and the reason why it is not in use."""
    required = native_required()  # The setting is read first, so that an invalid value is rejected even if the core loads.
    if not native_allowed():
        return None, "KVFERRY_NATIVE=off"
    try:
        return importlib.import_module("kvferry.native._core"), ""
    except ImportError as missing:
        if required:
            raise type(missing)(
                f"{missing}. KVFERRY_REQUIRE_CORE forbids the pure-Python fallback. "
                "Reinstall kvferry with a C++17 compiler available, or unset the variable.",
                name=missing.name,
            ) from missing
        return None, f"the native core cannot be loaded: {missing}"


core, WHY_MISSING = _load()

if TYPE_CHECKING:
    from kvferry.native import _core

    hashing: _core.TokenHashing
else:
    hashing = getattr(core, "prompts", None)
