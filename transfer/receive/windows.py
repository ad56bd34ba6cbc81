"""Opens the byte ranges of a transfer's destination blocks (a write window), so that the sender may write them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Protocol

import numpy as np

from kvferry.handoff import Grant
from kvferry.layout import Axis, Layout
from kvferry.transfer import native
from kvferry.transfer.grants import find_writable_planes
from kvferry.transfer.runs import Offsets


class Windows(Protocol):
    """The native endpoint's interface for opening and closing byte ranges to peers' writes. Neither method may block."""

    def open_window(self, window: int, epoch: int, region: int, offsets: Offsets, lengths: Offsets) -> None:
        """Allow a peer to write to the given byte ranges of the registered memory ``region``.

        Each write must identify this permission by its ID, ``window``, and its generation number, ``epoch``.
        """

    def close_window(self, window: int) -> bool:
        """Reject further remote writes to ``window``, the destination memory of one transfer.

        Return True if no write is in flight. Otherwise, the callback ``Store.quiet`` reports when the last one has ended.
        """


class WindowOpener:
    """Gives a remote sender write access to only those blocks of a pool that are reserved for its transfer.

    ``layout`` is the pool's KV layout, and ``region`` identifies its registered memory.
    """

    def __init__(self, layout: Layout, region: int) -> None:
        self._layout = layout
        self._region = region
        # The native core computes a block's byte ranges from its ID and three numbers: the pool's block count, the length of each
        # contiguous range, and the number of ranges per block (for example, one per layer in a layer-major pool).
        run_bytes = layout.strides[Axis.BLOCK]
        self._planes = layout.blocks, run_bytes, layout.block_bytes // run_bytes

    def open(self, windows: Windows, grant: Grant) -> None:
        """Give senders write access to the destination blocks of an incoming transfer.

        ``grant`` lists those blocks. The caller must already have validated it.
        """
        layout = self._layout
        first, within = divmod(grant.cached_tokens, layout.block_tokens)
        is_regular = not (within or grant.tokens % layout.block_tokens or layout.layer_dims)
        if not (
            is_regular
            and isinstance(windows, native.Endpoint)
            and native.open_block_window(windows, grant.grant, grant.epoch, self._region, grant.blocks, first, *self._planes)
        ):
            open_window(windows, self._region, layout, grant)


def bind_expect_window(windows: Windows) -> Callable[[int, bool], None] | None:
    """Return the function that makes the writes to a window wait until it is opened, or None for a simulated endpoint."""
    if not isinstance(windows, native.Endpoint):
        return None
    return partial(native.expect_window, windows)


def open_window(windows: Windows, region: int, layout: Layout, grant: Grant) -> None:
    """Make the transport accept remote writes to the destination blocks of the incoming transfer that ``grant`` describes.

    This function handles every layout, including partial blocks and layers of unequal size.
    """
    planes = find_writable_planes(layout, grant)
    ((offsets,), lengths), (steps,) = planes
    if isinstance(windows, native.Endpoint):
        shifts = steps.tolist()
        stride = shifts[1] if len(shifts) > 1 else 0
        # Fast path: the byte ranges that the peer may write often repeat at a constant stride, such as once per layer. The C++
        # extension then needs only the first repetition and the stride. `shifts` has the byte offset of each repetition.
        if shifts == [0] or (
            stride > 0 and shifts == list(range(0, stride * len(shifts), stride)) and (offsets + lengths).max() <= stride
        ):
            words = offsets.view(np.uint64), lengths.view(np.uint64)
            native.open_strided_window(windows, grant.grant, grant.epoch, region, *words, stride, len(steps))
            return
    (offsets,), lengths = planes.one_by_one()
    windows.open_window(grant.grant, grant.epoch, region, offsets, lengths)
