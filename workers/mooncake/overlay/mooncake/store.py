"""The names that engines import from ``mooncake.store``."""

from kvferry.workers.mooncake.store import ExistOptions, MooncakeDistributedStore, ReplicateConfig

__all__ = ["ExistOptions", "MooncakeDistributedStore", "ReplicateConfig"]
