"""The receiver's end of one RDMA queue pair connection (rail)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

from kvferry.errors import CancelledByCallerError, ConfigError, PeerError
from kvferry.transfer.protocol.wire import RailInfo
from kvferry.transfer.verbs.address import QueueAddress
from kvferry.transfer.verbs.connection import Queue
from kvferry.transfer.verbs.dmabuf_region import DmaBufRegion
from kvferry.transfer.verbs.host_region import HostRegion
from kvferry.transfer.verbs.way import Condition, Way

_MAX_SLOTS = 512
"""The number of slots in the buffer (mailbox) in which a sender reports its completed RDMA writes.

Once that many reports are unprocessed, further writes wait at the sender.
"""

SLOT_BYTES = 128
"""Size in bytes of one slot of the buffer in which a sender reports its completed RDMA writes."""

_SEND_DEPTH = 512
"""Maximum number of memory window binds and invalidations in flight."""

_MAX_SPARE_WINDOWS = 256
_BYTES_PER_SPARE_WINDOW = 1 << 20
_MIN_RAILS_PER_DEVICE = 512
"""An RDMA device's memory windows must suffice for this many inbound queue pairs.

The device's limit on memory windows is divided by this number to get each queue pair's budget.
"""


class ServedRail:
    """The receiving end of an RDMA connection: a queue pair, and a buffer in which the sender reports completed writes.

    Call ``close`` only after the native transfer code has stopped using both.

    Each link to a peer has a quota of the device's queue pairs, and ``link`` names the link to charge. Raises OverloadedError if
    its quota is used up, and another KvferryError if the set-up fails.
    """

    def __init__(self, way: Way, peer: QueueAddress, link: str = "") -> None:
        if way.adapter.port.settings.uses_region_keys and not peer.port:
            raise ConfigError(
                "the initiator's version does not support --rdma-protection region",
                hint="Upgrade the sender, or allow TCP with --path.",
            )
        self._way = way
        self._mtu = min(way.mtu, peer.mtu)
        self._queue = Queue(way.adapter, _SEND_DEPTH, _MAX_SLOTS, link)
        self._registered: Any = None
        try:
            slots = min(_MAX_SLOTS, self._queue.capacity.receives)
            self.mailbox = np.zeros(slots * SLOT_BYTES, dtype=np.uint8)
            self._registered = way.adapter.register(self.mailbox.ctypes.data, self.mailbox.nbytes, readable=False)
            self._queue.connect(peer, way.gid)
            self._key = self._bind_mailbox()
        except BaseException:
            self.close()
            raise

    def check(self) -> Condition:
        return self._way.check(self._mtu)

    def _bind_mailbox(self) -> int:
        try:
            return self._queue.let_write(self._registered, self.mailbox.ctypes.data, self.mailbox.nbytes)
        except (PeerError, CancelledByCallerError) as error:
            # Binding a memory window is a local operation, so a timeout or flush means that this device has failed, not the peer.
            # Raise ConfigError, which makes the connecting peer fall back to another transport, such as TCP.
            what = f"{self._way.adapter.port} cannot bind a memory window"
            raise ConfigError(what, why=f"{error.what}: {error.why}", hint=error.hint) from error

    @property
    def pair(self) -> Any:
        """The pyverbs QP."""
        return self._queue.qp

    @property
    def regions(self) -> list[Any]:
        """The pyverbs memory regions (MRs) of this side's registered buffers, indexed by region ID.

        For GPU memory, the entry is instead a list with the (offset, size, address, rkey) of each range that peers may write.
        For host memory that is registered in pieces, it is their table.
        """
        return [_unwrap(region and region.mr) for region in self._way.regions]

    @property
    def key_policy(self) -> tuple[bool, int, int]:
        """The settings with which the C++ extension gives a sender RDMA write access to local memory.

        They are: whether to hand out the rkeys of whole MRs instead of binding memory windows, how many memory windows to
        preallocate, and how many one incoming transfer may use.
        """
        settings = self._way.adapter.port.settings
        budget = self._way.adapter.limits.memory_windows // _MIN_RAILS_PER_DEVICE
        if settings.uses_region_keys or any(region and isinstance(region.mr, DmaBufRegion) for region in self._way.regions):
            return True, 0, 0
        nbytes = sum(int(region.mr.length) for region in self._way.regions if region)
        return False, min(_MAX_SPARE_WINDOWS, nbytes // _BYTES_PER_SPARE_WINDOW, budget), min(settings.max_windows, budget)

    def info(self) -> RailInfo:
        """Return what the connecting peer needs from the handshake.

        That is this queue pair's address, and the buffer in which the peer reports its completed writes (the mailbox).
        """
        mailbox = (self.mailbox.ctypes.data, self._key, len(self.mailbox) // SLOT_BYTES)
        return RailInfo(replace(self._queue.address(self._way.gid), is_only_layer=self._way.is_only_layer), mailbox)

    def close(self) -> None:
        """Destroy the queue pair, then deregister the buffer in which the sender reports its completed writes."""
        self._queue.close()
        if self._registered is not None:
            self._registered.close()


def _unwrap(mr: Any) -> Any:
    if isinstance(mr, DmaBufRegion):
        return mr.writable
    return mr.lkey if isinstance(mr, HostRegion) else mr
