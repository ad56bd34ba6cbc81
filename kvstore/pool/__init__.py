"""Allocates the blocks of one arena and keeps its prefix cache. Pure package.

``allocator`` has :class:`BlockPool`, which is built from ``free_runs``, ``deadlines``, ``quotas`` and ``cache``. The cache keeps
its blocks in a ``tree``, which ``chains`` walks, and the retained ones in ``retention``. ``journal`` logs its changes, and
``idle`` finds its cold blocks. ``prefixes`` serves lookups. ``pin_file`` is the format in which pins outlive the sidecar.

``prompts``, ``block_map``, ``misses`` and ``key_links`` explain a pool's contents to ``kvferry blocks`` and the dashboard.
"""

from kvferry.kvstore.pool.allocator import BlockPool

__all__ = ["BlockPool"]
