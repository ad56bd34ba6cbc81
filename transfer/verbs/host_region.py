"""Registers host memory on one RDMA device in pieces, which can be replaced while transfers run."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from typing import Any

from kvferry.common.logs import shown
from kvferry.errors import KvferryError
from kvferry.transfer.native.verbs import PieceTable
from kvferry.transfer.verbs.connection import Adapter
from kvferry.transfer.verbs.faults import translate_errors
from kvferry.transfer.verbs.pieces import Range

log = logging.getLogger(__name__)

ShouldStop = Callable[[], bool]
"""Asked after each piece whether to leave the rest for later."""


class HostRegion:
    """The ``length`` bytes at ``address``, of which some pieces are registered. It is used in place of a pyverbs MR.

    One thread at a time may call :meth:`prepare` and :meth:`publish`. Any thread may call :meth:`release`.

    Attributes:
        lkey: The published pieces, as the native core takes them for both sending and receiving.
    """

    def __init__(self, adapter: Adapter, address: int, length: int) -> None:
        self.length = length
        self.lkey = PieceTable()
        self._adapter = adapter
        self._address = address
        self._mrs: dict[Range, Any] = {}
        self._lock = threading.Lock()  # Guards _replaced.
        self._replaced: list[Any] = []
        self._refused: list[Any] = []  # The device has refused to deregister these, so they are closed with it.

    def prepare(self, pieces: Sequence[Range], should_stop: ShouldStop) -> bool:
        """Register those of ``pieces`` that are missing, and return whether none is left. Raises KvferryError on failure."""
        missing = [piece for piece in pieces if piece not in self._mrs]
        for number, (offset, nbytes) in enumerate(missing):
            if number and should_stop():
                return False
            self._mrs[offset, nbytes] = self._adapter.register(self._address + offset, nbytes, readable=False)
        return True

    def publish(self, pieces: Sequence[Range]) -> None:
        """Make new transfers use ``pieces``, which have been prepared. All other pieces are left for :meth:`release`."""
        kept = {piece: self._mrs.pop(piece) for piece in pieces}
        rows = []
        for (offset, nbytes), mr in kept.items():
            rows.append((offset, nbytes, self._address + offset, mr.lkey, mr.rkey, mr.pointer))
        self.lkey.replace(rows)
        with self._lock:
            self._replaced += self._mrs.values()
        self._mrs = kept

    def release(self, should_stop: ShouldStop) -> bool:
        """Deregister the replaced pieces that no transfer uses any more. Return False if it has stopped early."""
        while (mr := self._take_unused()) is not None:
            self._deregister(mr)
            if should_stop():
                return False
        return True

    def close(self) -> None:
        """Deregister all pieces. No transfer may use the region any more."""
        self.publish(())
        with self._lock:
            mrs = self._replaced
            self._replaced = []
        for mr in mrs:
            self._deregister(mr)

    def _take_unused(self) -> Any:
        with self._lock:
            held = set(self.lkey.list_held_keys())
            for index, mr in enumerate(self._replaced):
                if mr.lkey not in held:
                    return self._replaced.pop(index)
        return None

    def _deregister(self, mr: Any) -> None:
        try:
            with translate_errors(f"{self._adapter.port} cannot deregister memory"):
                mr.close()
        except KvferryError as error:
            self._refused.append(mr)
            log.warning("memory stays pinned until its RDMA port is closed %s", shown(error=error))
