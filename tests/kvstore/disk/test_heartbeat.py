"""Work that grows with a disk runs in pieces, and a drive's time limit applies to each piece."""

import os
import threading
from concurrent import futures

from kvferry.kvstore.daemon.tiers import watched_drive
from kvferry.kvstore.disk import files, formats
from kvferry.kvstore.disk.heartbeat import beat, run_with_listener
from tests.kvstore.disk.block_files import opened


def test_files_are_allocated_and_freed_in_pieces(tmp_path, monkeypatch):
    for module in (files, formats):
        monkeypatch.setattr(module, "PIECE_BYTES", 4 * 4096)
    sizes = []

    def reopen(num_slots):
        opened(tmp_path, slots=num_slots).close()

    def record_size():
        sizes.append((tmp_path / "blocks").stat().st_size // 4096)

    run_with_listener(lambda: reopen(14), record_size)
    assert sizes[:4] == [4, 8, 12, 14]
    assert os.stat(tmp_path / "blocks").st_blocks * 512 >= 14 * 4096  # noqa: PTH116
    sizes.clear()
    run_with_listener(lambda: reopen(3), record_size)
    assert list(dict.fromkeys(sizes)) == [14, 10, 6, 3]


def test_only_drive_is_hung_only_without_heartbeats(monkeypatch):
    now = 0.0
    monkeypatch.setattr(watched_drive, "time", type("Time", (), {"monotonic": staticmethod(lambda: now)}))
    drive = watched_drive.TimedDrive()

    def work():
        nonlocal now
        for _ in range(10):
            now += 0.9 * watched_drive.HANG_SECONDS
            assert not drive.is_hung
            beat()
        now += 1.1 * watched_drive.HANG_SECONDS
        return drive.is_hung

    assert drive.run(work)


async def test_watched_drive_waits_for_work_that_has_heartbeats(monkeypatch):
    wait = futures.wait
    turns = threading.Barrier(2, timeout=60)
    num_pieces = 20
    num_waits = 0

    def expire_after_one_piece(pending, seconds):
        nonlocal num_waits
        num_waits += 1
        if num_waits > num_pieces:
            return wait(pending, 60)
        turns.wait()
        return wait([], 0)

    def work():
        for _ in range(num_pieces):
            beat()
            turns.wait()
        return "allocated"

    monkeypatch.setattr(watched_drive, "futures", type("Futures", (), {"wait": staticmethod(expire_after_one_piece)}))
    drive = watched_drive.WatchedDrive()
    try:
        assert drive.run(work) == "allocated"
    finally:
        drive.shutdown()
