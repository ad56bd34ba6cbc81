"""Bodies that are put together from parts of other buffers. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

Piece = bytes | bytearray | memoryview

MAX_COPIED_BYTES = 64 << 10
"""Copying this much costs about as much as another system call."""


class Spliced:
    """A body that is the concatenation of ``pieces``, which it shares with other bodies instead of copying them."""

    def __init__(self, pieces: Sequence[Piece]) -> None:
        self._pieces = pieces
        self._size = sum(map(len, pieces))

    def __len__(self) -> int:
        return self._size

    def __bytes__(self) -> bytes:
        return b"".join(self._pieces)

    def join_prefix(self, size: int) -> bytes:
        """Return the first ``size`` bytes."""
        parts = []
        for piece in self._pieces:
            parts.append(memoryview(piece)[:size])
            size -= len(parts[-1])
        return b"".join(parts)

    def slices(self, size: int) -> Iterator[bytes | memoryview]:
        """Yield the body in parts of at most ``size`` bytes. Short pieces are joined, and long ones are not copied."""
        short = bytearray()
        for piece in [memoryview(each) for each in self._pieces]:  # These views outlive a release of the pieces.
            is_long = len(piece) > min(size, MAX_COPIED_BYTES)
            if short and (is_long or len(short) + len(piece) > size):
                yield bytes(short)
                short.clear()
            if is_long:
                yield from (piece[start : start + size] for start in range(0, len(piece), size))
            else:
                short += piece
        if short:
            yield bytes(short)


Outgoing = bytes | Spliced
