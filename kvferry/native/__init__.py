"""The native core: kvferry's one compiled module, which serves the data plane, the store and the router.

This package holds its C++ sources and loads it. Each owner has a module that exposes its part:

========================================  ==================================================  ===============================
Sources                                   Job                                                 Exposed by
========================================  ==================================================  ===============================
``endpoint``, ``shm``, ``tcp``, ``rdma``  Move KV over links, on the threads of ``common``    ``kvferry.transfer.native``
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
from pathlib import Path
from typing import TYPE_CHECKING

try:
    core = importlib.import_module("kvferry.native._core")
except ImportError as error:
    raise ImportError(
        f"kvferry's native core cannot be loaded from {Path(__file__).parent}: {error}. If that is in a checkout, start the "
        "program in another directory, or run `make setup` there. Otherwise reinstall kvferry with this Python.",
        name=error.name,
    ) from error

if TYPE_CHECKING:
    from kvferry.native import _core

hashing: _core.TokenHashing = core.prompts
