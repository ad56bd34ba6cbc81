"""A pool generation: the store and transfer objects for one layout and fingerprint.

If the daemon manages allocation, the generation outlives its worker, so a restarted worker finds its cached blocks.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvferry.keys import Fingerprint
from kvferry.kvstore.daemon.pools.store import Store
from kvferry.layout import Layout
from kvferry.transfer.engine import Engine
from kvferry.transfer.receiver import Receiver
from kvferry.transfer.regions import Regions

__all__ = ["PoolGeneration"]


@dataclass(frozen=True, slots=True)
class PoolGeneration:
    """The objects of one generation. ``regions`` is the registered arena, which the pool keeps across generations."""

    regions: Regions
    store: Store
    engine: Engine
    receiver: Receiver

    def serves(self, layout: Layout, fingerprint: Fingerprint) -> bool:
        """Return whether a worker with this sized layout and fingerprint can reuse the generation."""
        return self.store.layout == layout and self.store.fingerprint == fingerprint

    def close(self) -> None:
        """Fail all hand-offs, close all links and join their threads. The generation does not access the arena afterwards."""
        self.engine.close()
        self.receiver.close()
