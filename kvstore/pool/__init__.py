"""Allocates the blocks of one arena and keeps its prefix cache. Pure (no I/O).

An *owner*, such as a request, *holds* blocks. To *seal* a block is to publish it under its key, after which it is *stored*. A
stored block without a holder is *cached*, and may be evicted. Read ``allocator.py`` first.

``allocator`` has :class:`BlockPool`, which tracks holds and their ``deadlines``. The state of the blocks is in the native
core's ``table``, which ``views``, ``tree`` and ``quotas`` present. ``chains`` walks that tree.

``journal`` logs a pool's ``changes``, and ``idle`` finds its cold blocks. ``pin_file`` is the format in which pins outlive the
sidecar. ``key_map`` is for other state that grows with a pool.

``prompts``, ``leaves``, ``block_map``, ``misses`` and ``key_links`` explain a pool's contents to ``kvferry blocks`` and the
dashboard.
"""

from kvferry.kvstore.pool.allocator import BlockPool

__all__ = ["BlockPool"]
