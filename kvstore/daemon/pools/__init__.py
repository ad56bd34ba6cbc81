"""Pools and their state. ``base`` is a pool that only transfers, and ``cache`` adds allocation, caching and the lower tiers.

``memory`` registers a pool's memory. ``store`` and ``ledger`` hold the arena's blocks and grants, and ``device_grants`` a GPU's.
"""
