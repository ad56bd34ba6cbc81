"""A host whose memory for growing stores a test controls."""

import contextlib
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvferry.kvstore.daemon.blocks.backing import ArenaBacking
from kvferry.kvstore.growth import Limit

MIB = 1 << 20


def measure_arenas():
    """Return the bytes that the kernel has allocated to each arena of this process, by inode."""
    sizes = {}
    for path in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            status = path.stat()
            if "kvferry-arena" in str(path.readlink()):
                sizes[status.st_ino] = status.st_blocks * 512
    return sizes


@pytest.fixture
def host(monkeypatch):
    """A host with ``total`` bytes for new arenas. Stores start with 1 MiB, and grow further only while ``may_grow`` is set."""
    earlier = measure_arenas()
    host = SimpleNamespace(total=1 << 40, may_grow=threading.Event())
    host.measure = lambda: sum(nbytes for inode, nbytes in measure_arenas().items() if inode not in earlier)
    host.may_grow.set()
    reserve = ArenaBacking.reserve

    def read_limits(*_):
        num_used = host.measure()
        return [Limit("the host's memory", host.total, host.total - num_used, num_used)]

    def reserve_when_allowed(backing, ranges):
        while ranges[0].start and not (backing._is_closed or host.may_grow.wait(0.005)):
            pass
        reserve(backing, ranges)

    monkeypatch.setattr(ArenaBacking, "reserve", reserve_when_allowed)
    monkeypatch.setattr("kvferry.kvstore.daemon.blocks.backing.read_limits", read_limits)
    monkeypatch.setattr("kvferry.kvstore.growth._FIRST_STEP_BYTES", MIB)
    monkeypatch.setattr("kvferry.kvstore.growth._MIN_STEP_BYTES", MIB // 8)
    monkeypatch.setattr("kvferry.kvstore.daemon.blocks.growth._MIN_RETRY_SECONDS", 0.02)
    monkeypatch.setattr("kvferry.kvstore.daemon.blocks.growth._MAX_RETRY_SECONDS", 0.02)
    return host
