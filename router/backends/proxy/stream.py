"""Reads a stream of server-sent events, with a fast path that relays tokens directly from socket to socket.

Engines send each token as one HTTP chunk, which the client can receive unchanged. Relaying it in the socket's callback avoids
parsing it and waking two tasks, which is most of the cost of a token. Between two chunks, the connection can also be lent to the
native relay.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable

from kvferry.router.api.bulk import offload
from kvferry.router.backends.proxy.http.response import Lend, Response, Shortcut

__all__ = ["read_events"]


async def read_events(
    response: Response, forward: Callable[[bytes], bool], lend: Lend | None = None
) -> AsyncGenerator[tuple[bytes, bool], None]:
    """Yield (batch of whole events, False), so that an error event can follow any batch, and finally (remainder, True).

    While the caller waits for a batch, ``forward`` and ``lend`` are its :class:`Shortcut`, whose events are not yielded.
    """
    shortcut = Shortcut(forward, lend)
    rest: list[bytes] = []  # An event can be megabytes, so its parts are joined only once.
    while part := await response.read_part(None if rest else shortcut):
        head, end, tail = part.rpartition(b"\n\n")
        if not end and rest and rest[-1].endswith(b"\n") and part.startswith(b"\n"):
            end, tail = b"\n", part[1:]
        if end:
            parts, rest = [*rest, head, end], [tail] if tail else []
            batch = [await offload(sum(map(len, parts)), b"".join, parts)]  # A large join releases the GIL.
            del part, head, parts  # A variable would keep the prompt's IDs for as long as tokens bypass this loop.
            yield batch.pop(), False
        else:
            rest.append(part)
    yield b"".join(rest), True
