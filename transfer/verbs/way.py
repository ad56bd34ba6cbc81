"""Describes the local RDMA device and GID of a queue pair, and checks that they are still usable after a port has changed."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from kvferry.transfer.verbs.connection import Adapter
from kvferry.transfer.verbs.device import Gid


class Condition(Enum):
    GOOD = auto()
    DOWN = auto()
    """The port is down. The queue pair survives if it comes back before the retransmissions run out."""
    LOST = auto()
    """The queue pair depends on a device, address, partition or MTU that the host no longer has."""


@dataclass(frozen=True, slots=True)
class Registered:
    """A local region's registration on one device.

    Attributes:
        mr: The pyverbs memory region, a :class:`HostRegion` or a :class:`DmaBufRegion`.
        address: Virtual address of the first byte.
    """

    mr: Any
    address: int


@dataclass(frozen=True, slots=True)
class Way:
    """The local end of an RDMA connection: the open device, the source GID, and the memory registered on that device.

    ``regions`` is indexed by region ID, and holds None for a deregistered region. ``is_only_layer`` is whether all open ports
    have the same link layer (InfiniBand or Ethernet). ``mtu``, ``lid`` and ``pkey_index`` record the port's values when it was
    chosen, so that later changes can be detected.
    """

    adapter: Adapter
    gid: Gid
    regions: list[Registered | None]
    is_only_layer: bool = False
    mtu: int = 4096
    lid: int = 0
    pkey_index: int = 0

    def check(self, path_mtu: int) -> Condition:
        """Return whether a queue pair on this device and GID still works (GOOD), has its port down (DOWN) or is broken (LOST)."""
        adapter = self.adapter
        has_gid = any(gid.index == self.gid.index and gid.address == self.gid.address for gid in adapter.port.gids)
        if adapter.is_retired or not has_gid:
            return Condition.LOST
        if not adapter.port.active:
            return Condition.DOWN
        is_same = adapter.lid == self.lid and adapter.pkey_index == self.pkey_index
        return Condition.GOOD if is_same and adapter.mtu >= path_mtu else Condition.LOST


def list_rails_to_end(conditions: Mapping[int, Condition]) -> list[int]:
    """Return the IDs of a link's queue pairs (rails) to close now, given the condition of each.

    Those that cannot recover are always closed. One whose port is down is closed only if a working one can take over.
    """
    has_good = Condition.GOOD in conditions.values()
    return [rail for rail, each in conditions.items() if each is Condition.LOST or (each is Condition.DOWN and has_good)]
