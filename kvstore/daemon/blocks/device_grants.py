"""Tracks peers' rights to write (grants) into an engine's KV cache in GPU memory, whose blocks the engine allocates."""

from __future__ import annotations

import copy
import logging
import threading
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from kvferry.clock import Clock
from kvferry.common import logs
from kvferry.control import Receive
from kvferry.errors import InternalError, KvferryError, StaleGrantError, Where
from kvferry.handoff import DataEndpoint, Grant, PagesReady
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import refuse_receive, require_whole_blocks
from kvferry.layout import Layout
from kvferry.transfer.grants import CloseWindow, Command, Completed, Failed, GrantTable, OpenWindow
from kvferry.transfer.protocol.wire import Identity
from kvferry.transfer.receive.windows import Windows
from kvferry.types import Epoch, GrantId, decode_owner

log = logging.getLogger(__name__)

_REGION = 0


class DeviceGrants:
    """Tracks incoming transfers into an engine's GPU KV cache. Thread-safe.

    Each transfer has a *grant*, a peer's permission to write certain blocks. No background task expires these grants, so the
    caller that opened one must revoke it.

    The transport does not confine a peer to its granted blocks, because the peer's RDMA rkeys cover the whole cache. No state is
    kept per block, because a cache can have millions.

    Args:
        identity: The address, layout and fingerprint of the device memory.
        endpoint: Where peers connect.
        settled: Called with a grant's ID once none of its writes can still arrive. It runs on any thread, without this object's
            lock.
    """

    def __init__(
        self,
        identity: Identity,
        endpoint: DataEndpoint,
        numbers: GrantNumbers,
        clock: Clock,
        windows: Windows,
        settled: Callable[[GrantId], None],
    ) -> None:
        self.address = identity.address
        self.layout = identity.layout
        self.fingerprint = identity.fingerprint
        self.endpoint = endpoint
        self._numbers = numbers
        self._clock = clock
        self._windows = windows
        self._settled = settled
        # The byte range that each incoming transfer opens for writing, which is the whole KV cache. The C++ transport takes it as
        # an array of offsets and an array of lengths.
        self._whole: Any = np.zeros(1, np.uint64), np.full(1, self.layout.pool_bytes, np.uint64)
        self._lock = threading.Lock()
        self._table = GrantTable(self.layout)
        self._writable: dict[GrantId, Epoch] = {}
        # The error of each failed incoming transfer, kept until the caller asks for its outcome.
        self._failures: dict[GrantId, KvferryError] = {}
        self._error: KvferryError | None = None

    def receive(self, request: Receive) -> Grant:
        """Create and return a grant, which lets a peer write KV into the request's GPU blocks.

        Raises ProtocolError if the blocks are invalid, or an earlier transfer may still write them. After :meth:`close`, it
        raises the error that was passed to that method.
        """
        require_whole_blocks(self.layout, request)
        with self._lock:
            if self._error is not None:
                raise copy.copy(self._error) from self._error.__cause__
            grant = Grant(*self._numbers.next(), request.request, request.blocks, request.tokens, request.cached_tokens)
            try:
                commands = self._table.open(grant, decode_owner(request.request), self._clock.now() + request.timeout_seconds)
            except InternalError as error:
                raise refuse_receive(request, error.why) from None
            self._writable[grant.grant] = grant.epoch
            self._execute(grant.grant, commands)
        return grant

    def conclude(self, grant: Grant) -> bool:
        """Return whether an incoming transfer has ended, so that the peer can no longer write its blocks.

        If the transfer has failed, the first call after its end raises its error, and later calls return True.
        """
        with self._lock:
            if grant.grant in self._writable:
                return False
            if (failure := self._failures.pop(grant.grant, None)) is not None:
                raise failure.with_traceback(None)
        return True

    def revoke(self, grant: GrantId, epoch: Epoch, error: KvferryError) -> None:
        """Withdraw a peer's right to write, and fail its transfer with ``error``, unless the transfer has ended."""
        self._step(self._table.revoke, grant, epoch, error)

    def close(self, error: KvferryError) -> None:
        """Fail all incoming transfers with ``error``, and refuse new ones."""
        with self._lock:
            self._error = error
            grants = list(self._writable.items())
        for grant, epoch in grants:
            self.revoke(grant, epoch, error)

    def settle_all(self) -> None:
        """End the aborted incoming transfers whose RDMA writes were never confirmed as stopped.

        The caller must first destroy their queue pairs, so that no write can still land.
        """
        for grant, epoch in list(self._writable.items()):
            self.quiet(grant, epoch)

    # The transport's receiver calls the following methods to report peers' writes and failures. They implement its callback
    # interface, ``Gate``.

    def arrived(self, grant: GrantId, epoch: Epoch, span: PagesReady, nbytes: int, source: Layout | None = None) -> None:
        self._step(self._table.arrived, grant, epoch, span, nbytes, self._clock.now(), source)

    def vouched(
        self, grant: GrantId, epoch: Epoch, checksums: Sequence[int] | None, writer: Where, source: Layout | None = None
    ) -> None:
        self._step(self._table.vouched, grant, epoch, checksums, writer, self._clock.now(), source)

    def quiet(self, grant: GrantId, epoch: Epoch) -> None:
        self._step(self._table.quiet, grant, epoch)

    def peer_failed(self, grant: GrantId, epoch: Epoch, error: KvferryError) -> None:
        self._step(self._table.peer_failed, grant, epoch, error)

    def _step(self, event: Callable[..., Sequence[Command]], grant: GrantId, *arguments: Any) -> None:
        with self._lock:
            try:
                commands = event(grant, *arguments)
            except StaleGrantError:
                return
            if not commands:
                return
            self._execute(grant, commands)
            if grant in self._writable:
                return
        self._settled(grant)

    def _execute(self, grant: GrantId, commands: Sequence[Command]) -> None:
        epoch = self._writable[grant]
        for command in commands:
            if isinstance(command, OpenWindow):
                self._windows.open_window(grant, epoch, _REGION, *self._whole)
            elif isinstance(command, CloseWindow):
                if self._windows.close_window(grant):
                    self._execute(grant, self._table.quiet(grant, epoch))
            elif isinstance(command, Failed):
                self._failures[grant] = command.error
                log.info("grant failed: %s", logs.shown(request=command.grant.request, grant=grant, error=command.error))
            else:
                if isinstance(command, Completed):
                    self._table.adopt(grant, epoch)
                del self._writable[grant]
