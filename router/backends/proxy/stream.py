"""Reads a stream of server-sent events, with a fast path that relays tokens directly from socket to socket.

Engines send each token as one HTTP chunk, which the client can receive unchanged. Relaying it in the socket's callback avoids
parsing it and waking two tasks, which is most of the cost of a token. Between two chunks, the connection can also be lent to the
native relay.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable

from kvferry.router.api.bulk import offload
from kvferry.router.backends.proxy.http.response import Lend, Response, Shortcut
from kvferry.router.payloads import sse


async def read_events(
    response: Response, forward: Callable[[bytes], bool], lend: Lend | None = None
) -> AsyncGenerator[sse.Batch, None]:
    """Yield batches of whole events, so that an error event can follow any batch. An unfinished last event is discarded.

    While the caller waits for a batch, ``forward`` and ``lend`` are its :class:`Shortcut`, whose events are not yielded.
    ``forward`` is offered only events that are already in normal form.
    """

    def forward_if_normal(chunk: bytes) -> bool:
        return sse.is_normal(chunk, chunk.index(b"\n") + 1, len(chunk) - len(b"\r\n")) and forward(chunk)

    shortcut = Shortcut(forward_if_normal, lend)
    reader = sse.BlockReader()
    while part := await response.read_part(shortcut if reader.is_between_blocks else None):
        if pieces := reader.feed(part):
            batches = await offload(sum(map(len, pieces)), sse.normalize, pieces)
            del part, pieces  # A variable would keep the prompt's IDs for as long as tokens bypass this loop.
            batches.reverse()
            while batches:
                yield batches.pop()
