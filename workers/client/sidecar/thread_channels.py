"""Lets a caller's thread call the sidecar itself. Passing a call to the event loop and back would take several times longer."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import cast

from kvferry.errors import PeerUnavailableError, Stage, Where
from kvferry.proto.codec.framed import BlockingChannel
from kvferry.types import OwnerId, RequestId, member_owner
from kvferry.workers.attachment import Attachment
from kvferry.workers.client.sidecar.jobs import Jobs

_POLL_SECONDS = 0.005


class ThreadChannels:
    """The blocking connections of one attachment to the pool in ``socket_dir``: one for each call at a time. Thread-safe.

    A thread may access the attachment's arena for as long as it has a channel.
    """

    def __init__(self, jobs: Jobs, attachment: Attachment, socket_dir: Path) -> None:
        self.attachment = attachment
        self.block_bytes = attachment.attached.layout.block_bytes
        self.is_open = True
        self._jobs = jobs
        self._socket_dir = socket_dir
        self._idle: list[BlockingChannel] = []
        self._busy: set[BlockingChannel] = set()
        owner_format = member_owner(RequestId("call-{}"), attachment.attached.membership)
        self.owners = cast("Iterator[OwnerId]", map(owner_format.format, count(1)))
        """New IDs under which to hold blocks. The attachment's membership keeps them apart from other clients' IDs."""

    def take(self, seconds: float) -> BlockingChannel:
        """Return a channel for the calling thread alone. A new one may wait for ``seconds`` to connect.

        Raises KvferryError if that fails, or if the session or the client has ended.
        """
        try:
            channel = self._idle.pop()
        except IndexError:
            channel = BlockingChannel.connect(self._socket_dir, self.attachment.daemon, seconds)
        # This needs no lock, because the checks follow the entry: either they fail, or close() sees the channel.
        self._busy.add(channel)
        try:
            self._jobs.require_open()
            if not self.is_open:
                raise PeerUnavailableError("the client lost its sidecar", where=Where(stage=Stage.ATTACH), hint="Retry.")
        except BaseException:
            self._busy.remove(channel)
            channel.close()
            raise
        return channel

    def give_back(self, channel: BlockingChannel) -> None:
        if channel.is_open:
            self._idle.append(channel)
        else:
            channel.close()
        self._busy.remove(channel)

    def end_session(self) -> None:
        """Detach in the background, because a call has got no response, and the sidecar's state is thus unknown."""
        self._jobs.submit(self.attachment.channel.close())

    async def close(self) -> None:
        """Make the running calls fail, and wait until no thread accesses the arena. Call this on the event loop."""
        self.is_open = False
        while busy := self._busy.copy():
            for channel in busy:
                channel.interrupt()
            await asyncio.sleep(_POLL_SECONDS)
        for channel in self._idle.copy():
            channel.close()
