"""Sends and receives one rank's KV hand-offs, and connects the sender and receiver to the rank's sidecar."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from kvferry.errors import PeerUnavailableError
from kvferry.layout import Layout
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
        memory: Memory,
        layout: Layout,
        tasks: Tasks,
        on_expected: Callable[[m.Expected], None] = lambda _: None,
        direct: DirectPaths | None = None,
    ) -> None:
        self._outbox = Outbox(self._break)
        self._memory = memory
        self._tasks = tasks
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

    def connect(self, attachment: Attachment, pool_dir: Path, *, is_shared: bool = False) -> Link:
        """Connect this rank to its sidecar for hand-off messages, and return the connection to pass to :meth:`use`.

        Call this only on the event loop. Raises PeerUnavailableError if the sidecar has gone.

        ``is_shared`` asks for :attr:`shared`. A rank with direct paths gets none, because their handlers call libraries that may
        block.
        """

        def end_session() -> None:
            _ = self._tasks.spawn(attachment.channel.close())

        receive = partial(self.run, self._receive)
        hello = m.Hello(attachment.attached.attachment, self._memory.max_lease)
        serial = self.batch if is_shared and self._direct is None else None
        try:
            return SidecarLink(pool_dir, hello, receive, end_session, serial)
        except OSError as error:
            raise PeerUnavailableError("cannot open the hand-off channel to the sidecar", where=WHERE, why=str(error)) from error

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
            self.sender.expose(self._direct.start_session())

    def _add_exports(self) -> None:
        if self._direct is not None and self._outbox.link is not None:
            self.sender.expose(self._direct.add_exports())

    def _receive(self, link: Link, messages: Sequence[m.ToRank]) -> None:
        if link is self._outbox.link:
            for message in messages:
                if isinstance(message, (m.Answer, m.Arrived)):
                    self.receiver.handle(message)
                elif isinstance(message, m.Expected):
                    self._on_expected(message)
                elif isinstance(message, m.Timings):
                    assert self._direct is not None  # noqa: S101 - other ranks do not ask for timings
                    self._direct.borrow_timings(message)
                else:
                    self.sender.handle(message)

    def _break(self, error: Exception) -> None:
        """Log an unexpected exception and disconnect from the sidecar, so that all hand-offs fail as they do when it is lost."""
        log.error("internal error in a hand-off", exc_info=error)
        if self._outbox.link is not None:
            self._outbox.link.disconnect()
