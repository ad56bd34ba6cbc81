"""Bodies that are put together from parts of other buffers. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

__all__ = ["Outgoing", "Piece", "Spliced"]

Piece = bytes | bytearray | memoryview


class Spliced:
    """A body that is the concatenation of ``pieces``, which it shares with other bodies instead of copying them."""

    def __init__(self, pieces: Sequence[Piece]) -> None:
        self._pieces = pieces
        self._size = sum(map(len, pieces))

    def __len__(self) -> int:
        return self._size

    def __bytes__(self) -> bytes:
        return b"".join(self._pieces)

    def slices(self, size: int) -> Iterator[bytes]:
        """Yield the body in parts of ``size`` bytes, except for the last."""
        parts: list[memoryview] = []
        room = size
        for piece in [memoryview(each) for each in self._pieces]:  # These views outlive a release of the pieces.
            start = 0
            while len(piece) - start >= room:
                yield b"".join((*parts, piece[start : start + room]))
                parts, start, room = [], start + room, size
            parts.append(piece[start:])
            room -= len(piece) - start
        if room < size:
            yield b"".join(parts)


Outgoing = bytes | Spliced
