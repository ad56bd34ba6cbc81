"""Maps HiCache's host pools to blocks of the KV store, for the backend in :mod:`kvferry.workers.sglang.hicache`.

The *main pool* has the KV, and *extra pools* have sliding windows, recurrent states or indexers. A page consists of contiguous
*spans* of memory. The ranks of a host write each block together, and a rank's *share* says which part it writes.

Start with ``formats``, which chooses the shares and the stored format. ``host_pool`` views and copies the main pool, and
``extra_pools`` the others. ``window_ends`` finds the prefixes at whose end a window or state is stored.
"""
