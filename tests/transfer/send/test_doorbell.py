"""The ring of announcements: in order, whole, bounded, woken, and not believed."""

from __future__ import annotations

import mmap
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvferry.transfer.native import Doorbell, create_doorbell
from kvferry.transfer.send.doorbell import Announcement, Kind, announcements
from tests.support import linux

ROOT = Path(__file__).parents[3]
HEAD = 64
TAIL = 128


Make = Callable[[int], tuple[Any, Any, int]]


@pytest.fixture
def make() -> Iterator[Make]:
    """Makes (ringing end, draining end, descriptor of the memory) of a new ring."""
    opened: list[int] = []

    def new(capacity: int) -> tuple[Any, Any, int]:
        fds = create_doorbell(capacity)
        opened.extend(fds)
        return Doorbell(*fds), Doorbell(*fds), fds[0]

    yield new
    for fd in opened:
        os.close(fd)


def ring(bell: Any, number: int) -> bool:
    rung: bool = bell.ring(number, number % 7, 1, number % 11, 2, Kind.PAGES)
    return rung


def pushes(drained: bytes) -> list[int]:
    return [record.push for record in announcements(drained)]


def poke(fd: int, offset: int, value: int) -> None:
    with mmap.mmap(fd, 4096) as memory:
        memory[offset : offset + 8] = value.to_bytes(8, "little")


def test_report_of_ready_kv_pages_passes_through_the_ring_buffer_unchanged(make: Make) -> None:
    ringing, draining, _ = make(4)
    assert ringing.ring(2**64 - 1, 1, 2, 3, 2**32 - 1, Kind.LAST)
    assert list(announcements(draining.drain(0))) == [Announcement(2**64 - 1, 1, 2, 3, 2**32 - 1, Kind.LAST, 0)]
    assert draining.drain(0) == b""


def test_waking_the_consumer_does_not_hang_if_the_producer_has_filled_the_eventfd_and_made_it_blocking() -> None:
    """By making its event one that is waited for, and filling it."""
    code = (
        "import os\n"
        "from kvferry.transfer.native import Doorbell, create_doorbell\n"
        "ring, event = create_doorbell(8)\n"
        "bell = Doorbell(ring, event)\n"
        "os.set_blocking(event, True)\n"
        "os.eventfd_write(event, 2**64 - 2)\n"
        "bell.wake()\n"
        "bell.drain(60.0)\n"
    )
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, timeout=40, check=True)


@settings(deadline=None, max_examples=50)
@given(steps=st.lists(st.one_of(st.integers(0, 20), st.none()), max_size=40), capacity=st.sampled_from([1, 2, 8]))
def test_doorbell_is_a_bounded_queue_for_any_order_of_calls(steps: list[int | None], capacity: int) -> None:
    fds = create_doorbell(capacity)
    ringing = Doorbell(*fds)
    draining = Doorbell(*fds)
    for fd in fds:
        os.close(fd)  # the ends have their own
    model: list[int] = []
    next_number = 0
    for step in steps:  # ring so many times, or drain
        if step is None:
            assert pushes(draining.drain(0)) == model
            model = []
            continue
        for _ in range(step):
            assert ring(ringing, next_number) == (len(model) < capacity)
            if len(model) < capacity:
                model.append(next_number)
            next_number += 1
    assert pushes(draining.drain(0)) == model


def test_doorbell_ring_delivers_all_records_in_order_from_a_producer_thread_to_a_consumer_thread(make: Make) -> None:
    ringing, draining, _ = make(256)
    count = 10_000
    heard: list[int] = []

    def hear() -> None:
        while len(heard) < count:
            heard.extend(pushes(draining.drain(5.0)))

    thread = threading.Thread(target=hear)
    thread.start()
    rung = 0
    while rung < count and thread.is_alive():
        rung += ring(ringing, rung)
    thread.join(30)
    assert heard == list(range(count))


def test_blocking_read_returns_when_a_notification_arrives_or_it_is_woken_or_times_out(make: Make) -> None:
    ringing, draining, _ = make(4)
    for act, expected in ((lambda: ring(ringing, 7), [7]), (draining.wake, [])):
        timer = threading.Timer(0.1, act)
        start = time.monotonic()
        timer.start()
        assert pushes(draining.drain(60.0)) == expected
        assert 0.05 < time.monotonic() - start < 30
        timer.join()
    draining.wake()
    assert draining.drain(20.0) == b"", "a wake before the wait counts"
    start = time.monotonic()
    assert draining.drain(0.05) == b""
    assert 0.05 <= time.monotonic() - start < 30


@pytest.mark.parametrize("head", [5, 2**64 - 1, 2**63])
def test_invalid_ring_head_is_an_error_and_yields_no_records(make: Make, head: int) -> None:
    ringing, draining, fd = make(4)
    assert ring(ringing, 1)
    poke(fd, HEAD, head)
    with pytest.raises(RuntimeError, match="head"):
        draining.drain(0)


@pytest.mark.parametrize("tail", [100, 2**64 - 5, 2**63])
def test_corrupt_tail_index_never_makes_the_producer_overwrite_unread_ring_records(make: Make, tail: int) -> None:
    ringing, draining, fd = make(4)
    poke(fd, TAIL, tail)
    rung = [number for number in range(20) if ring(ringing, number)]
    assert rung == list(range(len(rung)))
    assert len(rung) <= 4
    assert pushes(draining.drain(0)) == rung


def test_consumer_ignores_a_ring_tail_that_was_overwritten_in_shared_memory(make: Make) -> None:
    ringing, draining, fd = make(4)
    assert ring(ringing, 1)
    assert pushes(draining.drain(0)) == [1]
    poke(fd, TAIL, 0)
    assert ring(ringing, 2)
    assert pushes(draining.drain(0)) == [2]


def test_doorbell_refuses_ring_memory_that_is_unsealed_or_has_an_invalid_header() -> None:
    ring_fd, event_fd = create_doorbell(8)
    plain = linux.memfd_create("plain", linux.MFD_ALLOW_SEALING)
    os.pwrite(plain, os.pread(ring_fd, 1 << 20, 0), 0)
    for wrong in (plain, event_fd):
        with pytest.raises(ValueError, match="sealed"):
            Doorbell(wrong, event_fd)
    for offset, value in ((0, 1), (8, 2), (12, 16), (12, 7), (12, 0)):
        other = create_doorbell(8)
        os.pwrite(other[0], value.to_bytes(4, "little"), offset)
        with pytest.raises(ValueError, match="no ring"):
            Doorbell(*other)
        for fd in other:
            os.close(fd)
    for capacity in (0, 3, 1 << 25):
        with pytest.raises(ValueError, match="power of two"):
            create_doorbell(capacity)
    for fd in (ring_fd, event_fd, plain):
        os.close(fd)


def test_closing_leaks_no_descriptor(make: Make) -> None:
    make(4)
    before = len(list(Path("/proc/self/fd").iterdir()))
    ends = [make(4)[:2] for _ in range(20)]
    opened = 20 * 2  # the fixture's own
    del ends
    assert len(list(Path("/proc/self/fd").iterdir())) <= before + opened  # what earlier tests left may be closed at any time


def test_kv_ready_notifications_are_delivered_after_the_process_that_queued_them_is_killed(make: Make) -> None:
    _, draining, ring_fd = make(8)
    event_fd = os.eventfd(0)
    code = (
        "import sys, time; from kvferry.transfer.send.doorbell import Kind; from kvferry.transfer.native import Doorbell\n"
        "bell = Doorbell(int(sys.argv[1]), int(sys.argv[2]))\n"
        "for number in (1, 2, 3): bell.ring(number, 0, 1, 0, 1, Kind.PAGES)\n"
        "print('rung', flush=True)\n"
        "time.sleep(60)\n"
    )
    command = [sys.executable, "-c", code, str(ring_fd), str(event_fd)]
    with subprocess.Popen(command, cwd=ROOT, pass_fds=(ring_fd, event_fd), stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"rung\n"
        process.send_signal(signal.SIGKILL)
    os.close(event_fd)
    assert pushes(draining.drain(0)) == [1, 2, 3]
    assert draining.drain(0.01) == b""
