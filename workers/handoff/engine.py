"""Sends and receives one rank's KV hand-offs, and connects the sender and receiver to the rank's sidecar."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvferry.control import OpenRank
from kvferry.errors import PeerUnavailableError
from kvferry.layout import Layout
from kvferry.proto.codec import rpc
from kvferry.proto.codec.handoff import CallPeer, Rank, ReleasedService
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.reading import WHERE
from kvferry.workers.attachment import Attachment
from kvferry.workers.handoff.direct.paths import DirectPaths
from kvferry.workers.handoff.direct.receiver import DirectReceiver
from kvferry.workers.handoff.link import Link, Outbox, SidecarLink
from kvferry.workers.handoff.memory import Memory
from kvferry.workers.handoff.receiver import Receiver
from kvferry.workers.handoff.sender import Sender
from kvferry.workers.handoff.shared_channel import SharedChannel
from kvferry.workers.session.tasks import Tasks

if TYPE_CHECKING:
    from kvferry._released.rpc_link import LocalLink

__all__ = ["HandoffEngine"]

log = logging.getLogger(__name__)


class HandoffEngine:
    """Sends and receives one rank's KV: GPU to GPU if possible, and otherwise through the sidecar's pool in host memory.

    Any thread may call a method of ``sender`` or ``receiver`` by passing it to :attr:`run`. Inside ``with engine.batch``, such
    calls are deferred until the ``with`` statement ends, so that their messages reach the sidecar in one write.

    Args:
        memory: Gives access to the rank's KV cache.
        layout: The layout of the sidecar's pool.
        direct: The GPU-to-GPU transports that this rank can use, if any.

    Attributes:
        shared: The current sidecar's channel, if a thread that waits for a load may read it.
    """

    def __init__(
        self,
        rank: OpenRank,
        memory: Memory,
        layout: Layout,
        tasks: Tasks,
        on_expected: Callable[[m.Expected], None] = lambda _: None,
        direct: DirectPaths | None = None,
    ) -> None:
        self._outbox = Outbox(self._break)
        self._rank = rank
        self._memory = memory
        self._tasks = tasks
        self._local: LocalLink | None = None
        self.shared: SharedChannel | None = None
        self.loop = tasks.loop
        self.batch = self._outbox.serial
        self.run = self.batch.run
        self.post = self._outbox.post
        self.defer_offers = self._outbox.defer_offers
        self.sender = Sender(memory, self._outbox)
        staged = Receiver(memory, self._outbox, layout, tasks.loop)
        self._direct = DirectReceiver(direct, staged, self._outbox, tasks.loop) if direct else None
        self.receiver: Receiver | DirectReceiver = self._direct or staged
        self._on_expected = on_expected
        if direct is not None:
            direct.on_lent = partial(self.run, self._add_exports)

    def list_handlers(self) -> Sequence[tuple[rpc.Rpc[Any, Any], rpc.Handler]]:
        """Return the gRPC handlers with which this rank answers the hand-off RPCs that its sidecar forwards from peers.

        They are only a fallback, because the sidecar normally answers those RPCs itself.
        """
        return ReleasedService(self._list_ranks, has_one_rank=True).list_handlers()

    def connect(self, attachment: Attachment, pool_dir: Path | None, call: CallPeer, *, is_shared: bool = False) -> Link:
        """Connect this rank to its sidecar for hand-off messages, and return the connection to pass to :meth:`use`.

        Call this only on the event loop. If the socket directory ``pool_dir`` is None, or the sidecar is too old to accept the
        connection, a slower fallback is returned. With it, this process coordinates hand-offs and answers its peers' RPCs itself.

        ``is_shared`` asks for :attr:`shared`. A rank with direct paths gets none, because their handlers call libraries that may
        block.
        """

        def end_session() -> None:
            _ = self._tasks.spawn(attachment.channel.close())

        receive = partial(self.run, self._receive)
        if pool_dir is not None:
            with suppress(OSError):
                hello = m.Hello(attachment.attached.attachment, self._memory.max_lease)
                serial = self.batch if is_shared and self._direct is None else None
                link = SidecarLink(pool_dir, hello, receive, end_session, serial)
                self._local = None
                return link
            log.warning("hand-offs are slower because the sidecar takes no offers; upgrade it to this release")
        from kvferry._released.rpc_link import LocalLink

        self._local = LocalLink(attachment, self._tasks, call, self._memory.max_lease, self._rank.num_shards, receive)
        return self._local

    def use(self, link: Link | None) -> None:
        """Fail all hand-offs and switch to a new sidecar connection.

        The previous connection must be closed, and its sidecar unable to write the cache.
        """
        self.run(self._switch, link)

    def _switch(self, link: Link | None) -> None:
        error = PeerUnavailableError("the engine lost its sidecar", where=WHERE, hint="Retry when it is back.")
        self.receiver.abort_all(error)
        self.sender.release_all(error)
        self._outbox.switch(link)
        self.shared = link.shared if isinstance(link, SidecarLink) else None
        if self._direct is not None and link is not None:
            self.sender.expose(self._direct.start_session(has_sidecar=link is not self._local))

    def _add_exports(self) -> None:
        if self._direct is not None and self._outbox.link not in (None, self._local):
            self.sender.expose(self._direct.add_exports())

    def _receive(self, link: Link, messages: Sequence[m.ToRank]) -> None:
        if link is self._outbox.link:
            for message in messages:
                if isinstance(message, (m.Answer, m.Opened, m.Arrived)):
                    self.receiver.handle(message)
                elif isinstance(message, m.Expected):
                    self._on_expected(message)
                elif isinstance(message, m.Timings):
                    assert self._direct is not None  # noqa: S101 - other ranks do not ask for timings
                    self._direct.borrow_timings(message)
                else:
                    self.sender.handle(message)

    def _list_ranks(self) -> list[Rank]:
        return [Rank(self._rank, self._local.exchange.submit)] if self._local else []

    def _break(self, error: Exception) -> None:
        """Log an unexpected exception and disconnect from the sidecar, so that all hand-offs fail as they do when it is lost."""
        log.error("internal error in a hand-off", exc_info=error)
        if self._outbox.link is not None:
            self._outbox.link.disconnect()
