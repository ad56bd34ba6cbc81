"""An ended session needs no garbage collection to free the descriptors of its doorbell."""

import pytest

from kvferry.clock import ManualClock
from kvferry.kvstore.daemon.transfers.doorbell import DoorbellReader
from tests.support.process_table import descriptors


def test_closed_doorbell_readers_leak_no_file_descriptors():
    before = descriptors()
    readers = [DoorbellReader(2, ManualClock(0.0), pytest.fail) for _ in range(30)]
    for reader in readers:
        reader.start()
        reader.close()
        assert reader.join(30)
    assert descriptors() < before + 10
