"""The layout, keys and fake memory windows for testing a sidecar's store on its own."""

from __future__ import annotations

from dataclasses import dataclass, field

from kvferry.keys import BlockKey, Fingerprint
from kvferry.layout import DType, Layout
from kvferry.transfer.plan import Offsets

LAYOUT = Layout(layers=2, tensors=2, heads=1, head_dim=2, dtype=DType.FLOAT32, block_tokens=4, blocks=8)
FINGERPRINT = Fingerprint("m", "r", "float32")
REGION = 3
KEYS = tuple(BlockKey(bytes([i])) for i in range(8))


@dataclass
class FakeWindows:
    """Knows which bytes a peer may write, by window. While ``landing``, a window that is closed is not quiet yet."""

    open: dict[tuple[int, int], set[int]] = field(default_factory=dict)
    closed: list[int] = field(default_factory=list)
    landing: bool = False

    def open_window(self, window: int, epoch: int, region: int, offsets: Offsets, lengths: Offsets) -> None:
        assert region == REGION
        rows = zip(offsets.tolist(), lengths.tolist(), strict=True)
        self.open[window, epoch] = {byte for start, length in rows for byte in range(start, start + length)}

    def close_window(self, window: int) -> bool:
        (key,) = [key for key in self.open if key[0] == window]
        del self.open[key]
        self.closed.append(window)
        return not self.landing
