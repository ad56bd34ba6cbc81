"""The channel over which an engine rank and its sidecar exchange the control messages of KV hand-offs."""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Protocol

from msgspec.structs import replace

from kvferry.transfer.exchange.channel import SOCKET_NAME, Channel, encode_frames
from kvferry.transfer.exchange.marks import Marks
from kvferry.transfer.exchange.messages import FromRank, Hello, Offer, Pages, PageState, ToRank
from kvferry.transfer.exchange.serial import Serial
from kvferry.workers.handoff.shared_channel import SharedChannel


class Link(Protocol):
    """A rank's connection to its sidecar. Methods are thread-safe and never block, but :meth:`close` needs the event loop."""

    def send(self, messages: Sequence[FromRank]) -> None: ...

    def revoke(self, key: int) -> None:
        """Mark the outgoing hand-off ``key`` as withdrawn, so that the sidecar cannot report its transfer as successful.

        This works even if the sidecar is frozen and reads no messages.
        """

    def disconnect(self) -> None:
        """End the rank's session with its sidecar."""

    def close(self) -> None: ...


class SidecarLink:
    """The Unix socket channel to the sidecar's pool at ``pool_dir``.

    Raises OSError if the sidecar does not accept the connection.

    Attributes:
        shared: The channel, if a waiting thread may read it too. That needs ``serial``, whose lock then orders the reads.
    """

    def __init__(
        self,
        pool_dir: Path,
        hello: Hello,
        on_messages: Callable[[Link, list[ToRank]], None],
        on_close: Callable[[], None],
        serial: Serial | None = None,
    ) -> None:
        self._marks = Marks()
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        receive = partial(on_messages, self)
        try:
            sock.connect(str(pool_dir / SOCKET_NAME))
            socket.send_fds(sock, [encode_frames([hello])], [self._marks.fd])
            self.shared = None if serial is None else SharedChannel(sock, receive, on_close, serial)
        except OSError:
            sock.close()
            self._marks.close()
            raise
        self._channel = channel = self.shared or Channel(sock, ToRank, receive, on_close)
        self.send = channel.send
        self.revoke = self._marks.revoke
        self.disconnect = channel.disconnect

    def close(self) -> None:
        self._marks.close(revokes_all=True)
        self._channel.close()


class Outbox:
    """Collects the messages that a rank posts to its sidecar, and sends them over the current ``link`` in one write."""

    def __init__(self, on_error: Callable[[Exception], None]) -> None:
        self.link: Link | None = None
        self.serial = Serial(self._flush, on_error)
        self._messages: list[FromRank] = []
        self._is_deferred = False

    def post(self, message: FromRank) -> None:
        self._messages.append(message)
        self._is_deferred = False

    def post_downloading(self, key: int, first: int, count: int) -> None:
        """Tell the sidecar that blocks of the hand-off ``key`` are being copied to the host. Adjacent ranges share a message."""
        match self._messages:
            case [*_, Pages(state=PageState.DOWNLOADING) as last] if (last.key, last.first + last.count) == (key, first):
                first = last.first
                count = last.count + count
                self._messages.pop()
            case _:
                pass
        self.post(Pages(key, first, count, PageState.DOWNLOADING))

    def defer_offers(self) -> None:
        """Delay the queued messages if all of them only tell the sidecar that a new hand-off has begun (``Offer``).

        They are then sent together with the rank's next messages, which saves the sidecar a wake-up.
        """
        self._is_deferred = all(isinstance(message, Offer) for message in self._messages)

    def switch(self, link: Link | None) -> None:
        self.link = link
        self._messages = []

    def _flush(self) -> None:
        if self._is_deferred:
            self._is_deferred = False
        elif self._messages:
            messages = self._messages
            self._messages = []
            if self.link is not None:
                self.link.send(_join_offers(messages) if len(messages) > 1 else messages)


def _join_offers(messages: Sequence[FromRank]) -> list[FromRank]:
    """Move the first ``Pages`` of each offer into its ``Offer``, if both are among ``messages``."""
    joined: list[FromRank] = []
    bare_offers: dict[int, tuple[int, Offer]] = {}
    for message in messages:
        if type(message) is Pages and message.key in bare_offers:
            index, offer = bare_offers.pop(message.key)
            joined[index] = replace(offer, pages=message)
            continue
        if type(message) is Offer:
            bare_offers[message.key] = len(joined), message
        joined.append(message)
    return joined
