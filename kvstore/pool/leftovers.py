"""Remembers where an arena may still have the bytes of earlier generations, so that an erase can zero them. Pure (no I/O).

A change of the model or layout starts an empty block pool on the same memory, and does not clear it.
"""

from __future__ import annotations

from kvferry.layout import Layout


class Leftovers:
    """The parts of an arena that earlier generations may have written, and that have not been zeroed since.

    Attributes:
        num_blocks: They lie in this many of the current layout's first blocks.
        has_tail: They may also lie behind that layout's last block.
    """

    def __init__(self) -> None:
        self.num_blocks = 0
        self.has_tail = False
        self._layout: Layout | None = None

    def add(self, num_blocks: int) -> None:
        """Record that the generation which is ending may have written its first ``num_blocks`` blocks."""
        self.num_blocks = max(self.num_blocks, num_blocks)

    def change_layout(self, layout: Layout) -> None:
        """Start a generation. The blocks of another layout may lie anywhere among its own."""
        if layout != self._layout and (self.num_blocks or self.has_tail):
            self.num_blocks = layout.blocks
            self.has_tail = True
        self._layout = layout

    def clear(self) -> None:
        self.num_blocks = 0
        self.has_tail = False
