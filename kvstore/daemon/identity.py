"""What each pool of a sidecar is for, and the name that follows from that. Pure (no I/O).

A pool named POOL has the node name ``NODE.POOL`` and the RPC address ``HOST:PORT#POOL``, and its sockets are in the subdirectory
``POOL``. Engines, clients and peers of every release rely on these names.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import Enum


class Purpose(Enum):
    """What a pool is for. The value starts the pool's name."""

    PRIMARY = ""
    """Serves the hand-offs of the engine's first local rank, and has the sidecar's own addresses."""
    TRANSFER = "rank"
    """Serves the hand-offs of a further local rank."""
    STORE = "store"
    """Caches KV for a group of local ranks."""
    WEIGHTS = "weights"
    """Holds model weights."""

    @property
    def holds_kv(self) -> bool:
        """Whether the pool is announced to the cluster and drained. The transfers of other pools wait for those of these."""
        return self is not Purpose.WEIGHTS

    @property
    def hands_off(self) -> bool:
        """Whether a rank allocates the pool's blocks for its hand-offs. Any other pool is a cache."""
        return self in (Purpose.PRIMARY, Purpose.TRANSFER)


@dataclass(frozen=True, slots=True)
class PoolId:
    """Identifies a pool within its sidecar. ``local_rank`` is the first rank that it serves."""

    purpose: Purpose
    local_rank: int

    @property
    def name(self) -> str:
        """The pool's name. The primary pool has none, because it uses the sidecar's own addresses."""
        return "" if self.purpose is Purpose.PRIMARY else f"{self.purpose.value}{self.local_rank}"


PRIMARY = PoolId(Purpose.PRIMARY, 0)

_PREFIXES = "|".join(purpose.value for purpose in Purpose if purpose is not Purpose.PRIMARY)
_POOL_SUFFIX = re.compile(rf"\.({_PREFIXES})\d+$")


def find_sidecar(node: str) -> str:
    """Return the node name of the sidecar that has the pool with the node name ``node``."""
    return _POOL_SUFFIX.sub("", node)
