"""Pools and their state. ``base`` is a pool that only transfers, and ``cache`` adds allocation, caching and the lower tiers.

``memory`` registers a pool's memory. ``store`` and ``ledger`` hold the arena's blocks and grants, and ``device_grants`` a GPU's.

A *generation* is a pool's contents for one layout and fingerprint. A *grant* lets one peer write given blocks for a limited time.
Blocks that a peer or a departed worker may still access are in *quarantine*. A *member* is an engine that shares a store pool.
Read ``base.py`` first.
"""
