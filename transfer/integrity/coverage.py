"""Track which (layer, token) cells of a hand-off have been seen, and reject duplicates. Pure (no I/O)."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from itertools import pairwise

from kvferry.errors import ProtocolError
from kvferry.handoff import PagesReady
from kvferry.transfer.invariants import hold_true

Bounds = tuple[int, ...]
"""Disjoint, non-adjacent token intervals, flattened in ascending order: start, end, start, end, ..."""


class Coverage:
    """The set of (layer, token) pairs whose KV a transfer has covered so far, stored as token intervals per layer.

    Adjacent layers with equal intervals share one entry, called a *band*. Pages that arrive in order need only two or three
    bands, so the cost of adding a range does not depend on the number of layers.
    """

    def __init__(self, layers: int) -> None:
        # To track a transfer's progress cheaply, adjacent layers for which it has covered the same tokens are grouped into a
        # band. Band i consists of the layers in range(_band_starts[i], _band_starts[i + 1]), and _intervals[i] holds its token
        # ranges.
        self._band_starts = [0, layers]
        self._intervals: list[Bounds] = [()]
        self.cells = 0

    def claim(self, span: PagesReady) -> None:
        """Mark the layers and tokens in ``span`` as seen. If any was seen before, raise ProtocolError and change nothing."""
        first = span.first_token
        end = span.first_token + span.tokens
        starts = self._band_starts
        stop = span.first_layer + span.layers
        # Fast path: the new pages span all layers, and every layer has seen the same tokens so far, so one update covers them
        # all.
        if starts == [span.first_layer, stop] and not _overlaps(self._intervals[0], first, end):
            self._intervals[0] = _insert_interval(self._intervals[0], first, end)
            self.cells += span.layers * span.tokens
            return
        # Fast path for layer-wise transfers: the new pages have the same tokens as the earlier ones, in the layers that follow.
        if self._intervals == [(first, end), ()] and starts[1] == span.first_layer and stop < starts[2]:
            starts[1] = stop
            self.cells += span.layers * span.tokens
            return
        low = self._split_band(span.first_layer)
        high = self._split_band(span.first_layer + span.layers)
        bands = self._intervals[low:high]
        duplicates = [
            layer for layer, bounds in zip(self._band_starts[low:high], bands, strict=True) if _overlaps(bounds, first, end)
        ]
        if not duplicates:
            self._intervals[low:high] = [_insert_interval(bounds, first, end) for bounds in bands]
            self.cells += span.layers * span.tokens
        self._merge_band(high)
        self._merge_band(low)
        if duplicates:
            what = f"duplicate pages for layer {duplicates[0]}, tokens [{first}, {end})"
            raise ProtocolError(what, why="the earlier copy may already be in use")

    def whole_layers(self, first: int, end: int) -> int:
        """Return how many consecutive layers, from the first on, the transfer has covered for exactly the tokens [first, end)."""
        # Consecutive layers for which the same tokens have been seen share one entry of _intervals, so the first entry covers all
        # the layers to count.
        return self._band_starts[1] if self._intervals[0] == (first, end) else 0

    def find_end(self, first: int) -> int:
        """Return the token position up to which the KV pages recorded so far cover every layer without a gap.

        ``first`` must be the position of the transfer's first token.
        """
        return min([bounds[1] if bounds and bounds[0] == first else first for bounds in self._intervals])

    def check_invariants(self) -> None:
        """Raise AssertionError if the internal state is inconsistent."""
        cells = 0
        for (first, end), bounds in zip(pairwise(self._band_starts), self._intervals, strict=True):
            hold_true(all(a < b for a, b in pairwise(bounds)), "intervals are sorted, non-empty and non-adjacent")
            cells += (end - first) * (sum(bounds[1::2]) - sum(bounds[::2]))
        hold_true(all(a < b for a, b in pairwise(self._band_starts)), "bands are sorted and not empty")
        hold_true(all(a != b for a, b in pairwise(self._intervals)), "equal adjacent bands are merged")
        hold_true(cells == self.cells, "the cell count matches the intervals")

    def _split_band(self, layer: int) -> int:
        """Return the index of the group of layers (band) that starts at ``layer``, splitting an existing group if necessary."""
        index = bisect_left(self._band_starts, layer)
        if self._band_starts[index] != layer:
            self._band_starts.insert(index, layer)
            self._intervals.insert(index, self._intervals[index - 1])
        return index

    def _merge_band(self, index: int) -> None:
        """Merge the group of layers (band) at ``index`` into the previous group if both have the same token intervals."""
        if 0 < index < len(self._intervals) and self._intervals[index] == self._intervals[index - 1]:
            del self._band_starts[index], self._intervals[index]


def _overlaps(bounds: Bounds, first: int, end: int) -> bool:
    index = bisect_right(bounds, first)
    # The tokens [first, end) overlap the intervals in `bounds` if they start inside one (an odd index) or extend into the next.
    return index % 2 == 1 or (index < len(bounds) and bounds[index] < end)


def _insert_interval(bounds: Bounds, first: int, end: int) -> Bounds:
    """Add the tokens [first, end) to the sorted intervals in ``bounds``, and return the result with adjacent ones merged.

    The new interval must not overlap an existing one.
    """
    index = bisect_right(bounds, first)
    before = bounds[: index - 1] if index and bounds[index - 1] == first else (*bounds[:index], first)
    after = bounds[index + 1 :] if index < len(bounds) and bounds[index] == end else (end, *bounds[index:])
    return before + after
