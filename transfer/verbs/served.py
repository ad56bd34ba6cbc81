"""The target side of an RDMA rail."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

from kvferry.errors import CancelledByCallerError, ConfigError, PeerError
from kvferry.transfer.protocol.wire import RailInfo
from kvferry.transfer.verbs.adapters import Way
from kvferry.transfer.verbs.connection import Queue, QueueAddress
from kvferry.transfer.verbs.dmabuf_region import DmaBufRegion
from kvferry.transfer.verbs.way import Condition

__all__ = ["SLOT_BYTES", "ServedRail"]

_MAX_SLOTS = 512
"""Mailbox slots, which bound the completed writes that the target has not yet processed. Further writes wait at the initiator."""

SLOT_BYTES = 128
"""Size of one mailbox slot."""

_SEND_DEPTH = 512
"""Maximum number of memory window binds and invalidations in flight."""

_MAX_SPARE_WINDOWS = 256
_BYTES_PER_SPARE_WINDOW = 1 << 20
_MIN_RAILS_PER_DEVICE = 512
"""Spare and extra memory windows are limited so that a device has room for at least this many rails."""


class ServedRail:
    """A queue pair connected to an initiator, and the mailbox in which the initiator reports completed writes.

    Call ``close`` only after the native endpoint has released both. See :class:`Queue` for ``link`` and the errors raised.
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
            # Binding a memory window involves no peer, so a timeout or flush is a device failure. ConfigError makes the initiator
            # try another path.
            what = f"{self._way.adapter.port} cannot bind a memory window"
            raise ConfigError(what, why=f"{error.what}: {error.why}", hint=error.hint) from error

    @property
    def pair(self) -> Any:
        """The pyverbs QP."""
        return self._queue.qp

    @property
    def regions(self) -> list[Any]:
        """The pyverbs MRs of the local regions, indexed by region ID. Device memory has its writable pieces instead."""
        mrs = [region and region.mr for region in self._way.regions]
        return [mr.writable if isinstance(mr, DmaBufRegion) else mr for mr in mrs]

    @property
    def key_policy(self) -> tuple[bool, int, int]:
        """Whether to use region keys, how many memory windows to preallocate, and how many one grant may bind."""
        settings = self._way.adapter.port.settings
        budget = self._way.adapter.limits.memory_windows // _MIN_RAILS_PER_DEVICE
        if settings.uses_region_keys or any(region and isinstance(region.mr, DmaBufRegion) for region in self._way.regions):
            return True, 0, 0
        nbytes = sum(int(region.length) for region in self.regions if region)
        return False, min(_MAX_SPARE_WINDOWS, nbytes // _BYTES_PER_SPARE_WINDOW, budget), min(settings.max_windows, budget)

    def info(self) -> RailInfo:
        """Return the queue pair address, mailbox and read keys to send to the initiator."""
        mailbox = (self.mailbox.ctypes.data, self._key, len(self.mailbox) // SLOT_BYTES)
        keys = tuple((region.address, region.mr.rkey) if region and region.readable else (0, 0) for region in self._way.regions)
        return RailInfo(replace(self._queue.address(self._way.gid), is_only_layer=self._way.is_only_layer), mailbox, keys)

    def close(self) -> None:
        """Destroy the queue pair, then deregister the mailbox."""
        self._queue.close()
        if self._registered is not None:
            self._registered.close()
