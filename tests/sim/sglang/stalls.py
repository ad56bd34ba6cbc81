"""NIXL reads from a frozen source, which cannot be cancelled and may write their destination at any time until they end."""

import ctypes
import threading
import time

from kvferry.workers.handoff.direct.nixl import NixlReader
from kvferry.workers.handoff.direct.transfers import DirectTransfers


class StalledReads:
    """Holds back the reads that this process starts for the views from the shared ``frozen_from`` on, unless that is 0."""

    def __init__(self, frozen_from):
        self._frozen_from = frozen_from
        self._read = NixlReader.read
        self._stalled = []
        self._lock = threading.Lock()
        self._view = 0
        self._room = ""
        read_loan = DirectTransfers._read

        def note_view(receiver, attempt, loan):
            self._view = attempt.credit.view
            self._room = attempt.load.name.partition("#")[0]
            read_loan(receiver, attempt, loan)

        DirectTransfers._read = note_view
        NixlReader.read = lambda *arguments: self._start(arguments)
        threading.Thread(target=self._resume, daemon=True).start()

    def has_room(self, room):
        with self._lock:
            return any(each == str(room) for each, _ in self._stalled)

    def scribble(self):
        """Spoil everything that a stalled read may write, so that a request which has got that memory reads wrong values."""
        with self._lock:
            for _, (*_, addresses, sizes, _) in self._stalled:
                for address, size in zip(addresses.tolist(), sizes.tolist(), strict=True):
                    ctypes.memset(address, 0x3B, size)

    def _start(self, arguments):
        if not 0 < self._frozen_from.value <= self._view:
            return self._read(*arguments)
        with self._lock:
            self._stalled.append((self._room, arguments))
        return lambda: None

    def _resume(self):
        while True:
            time.sleep(0.02)
            with self._lock:
                resumed, self._stalled = ([], self._stalled) if self._frozen_from.value else (self._stalled, [])
            for _, arguments in resumed:
                self._read(*arguments)
