"""A stopping pool waits for its tiers for as long as they make progress."""

import asyncio

import pytest

from kvferry.kvstore.daemon.tiers.flush import flush_tiers
from kvferry.node import DiskUse


class SlowDisk:
    """Writes one block between any two looks at it, until it has written ``max_blocks``."""

    def __init__(self, num_dirty, max_blocks):
        self.num_written = 0
        self._num_dirty = num_dirty
        self._max_blocks = max_blocks
        self._is_clean = asyncio.Event()

    def use(self):
        self.num_written = min(self.num_written + 1, self._max_blocks)
        if self.num_written == self._num_dirty:
            self._is_clean.set()
        return DiskUse(self.num_written, 0, 0, self.num_written, 100)

    async def flush(self):
        await self._is_clean.wait()


@pytest.mark.parametrize(
    ("max_blocks", "may_go_on", "num_written", "warning"),
    [(20, True, 20, ""), (7, True, 7, "it has made no progress"), (20, False, 2, "the sidecar cannot wait")],
)
async def test_flush_outlasts_its_period_until_the_disk_stalls_or_the_sidecar_is_hurried(
    max_blocks, may_go_on, num_written, warning, caplog
):
    disk = SlowDisk(20, max_blocks)
    await flush_tiers("n", disk, None, 0.001, lambda _: may_go_on)
    assert disk.num_written == num_written
    assert warning in caplog.text if warning else not caplog.text
