"""KV-cache transfer for prefill/decode disaggregation.

The top-level modules define the supported types and errors, and ``common`` has the helpers that the other subpackages share. The
Python client (docs/start/client.md) is imported when one of its names is first used.

A *block* is the KV of a fixed number of tokens, a *pool* is an array of blocks, and a *hand-off* is the transfer of a request's
KV from a prefill to a decode instance. Read ``layout.py`` first, and then ``keys.py`` and ``handoff.py``.
"""

import importlib
from typing import TYPE_CHECKING

from kvferry.common.version import read_version

if TYPE_CHECKING:
    from kvferry.errors import KvferryError
    from kvferry.workers.client import (
        AsyncClient,
        BlocksHeldError,
        CacheArray,
        CacheGroup,
        Client,
        IncomingHandoff,
        KVSpec,
        OutgoingHandoff,
        PagedCache,
        Weights,
    )

    __version__: str
else:

    def __getattr__(name: str) -> object:
        if name == "__version__":
            return globals().setdefault(name, read_version())
        if name not in __all__:
            raise AttributeError(f"module 'kvferry' has no attribute {name!r}")
        return getattr(importlib.import_module("kvferry.errors" if name == "KvferryError" else "kvferry.workers.client"), name)


__all__ = [
    "AsyncClient",
    "BlocksHeldError",
    "CacheArray",
    "CacheGroup",
    "Client",
    "IncomingHandoff",
    "KVSpec",
    "KvferryError",
    "OutgoingHandoff",
    "PagedCache",
    "Weights",
    "__version__",
]
