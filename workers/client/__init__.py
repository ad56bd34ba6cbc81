"""The Python client, which ``kvferry`` exports. docs/start/client.md is its manual.

Read ``api`` first. It has the blocking and asyncio clients, and ``operations`` validates and starts each call for both. A call
runs as a *job* on a background event loop. A *spec*, defined in ``spec``, describes the model and the shape of its KV.

- ``store`` puts and gets KV blocks, and *values*, which are byte strings of any size.
- ``handoff`` sends KV from one registered paged cache to another.
- ``weights`` publishes and fetches model weights, in the format that ``manifest`` and ``outline`` define.
- ``sidecar`` runs the jobs, and keeps the client attached to its sidecar's pools.
- ``memory`` views and copies the caller's tensors.

torch and Paddle are imported only if the caller uses their tensors.
"""

from kvferry.workers.client.api import AsyncClient, Client
from kvferry.workers.client.handoff.direct_cache import BlocksHeldError
from kvferry.workers.client.handoff.groups import CacheArray, CacheGroup
from kvferry.workers.client.handoff.paged_cache import IncomingHandoff, OutgoingHandoff, PagedCache
from kvferry.workers.client.operations import Engine
from kvferry.workers.client.spec import KVSpec
from kvferry.workers.client.weights import Weights

__all__ = [
    "AsyncClient",
    "BlocksHeldError",
    "CacheArray",
    "CacheGroup",
    "Client",
    "Engine",
    "IncomingHandoff",
    "KVSpec",
    "OutgoingHandoff",
    "PagedCache",
    "Weights",
]
