"""A pool's blocks, and who may read or write them. Read ``store.py`` first.

A *grant* lets one peer write given blocks for a limited time. ``store`` and ``ledger`` track the blocks and grants in host
memory, and ``device_grants`` tracks the grants in GPU memory. Blocks are in *quarantine*, and cannot be reused, while a peer or a
departed worker may still access them. A *generation* is a pool's contents for one KV layout and model fingerprint. A *slot* is
the contiguous form in which disks and object stores keep a block.
"""
