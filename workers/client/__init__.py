"""The Python client, which ``kvferry`` exports. docs/start/client.md is its manual.

``api`` has the public classes, and ``operations`` what they share. They run the coroutines of ``store``, ``values``, ``weights``
and ``paged_cache`` as ``jobs``, on sidecar pools that a ``session`` keeps attached; ``transfer`` is that of a paged cache, and
``sharing`` picks the store pool of replicated ranks. ``spec``, ``value_format`` and ``manifest`` define the stored formats.
``arrays``, ``dlpack``, ``tensors`` and ``stream`` view the caller's memory and the pools. ``direct_cache`` opens a cache to the
direct device paths, ``aliasing`` checks destinations that share memory, and ``forks`` protects forked children. torch and Paddle
are imported only if the caller asks for their tensors. ``groups`` and ``group_loads`` serve caches with several block tables.
"""

from kvferry.workers.client.api import AsyncClient, Client, Engine
from kvferry.workers.client.handoff.direct_cache import BlocksHeldError
from kvferry.workers.client.handoff.groups import CacheArray, CacheGroup
from kvferry.workers.client.handoff.paged_cache import IncomingHandoff, OutgoingHandoff, PagedCache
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
