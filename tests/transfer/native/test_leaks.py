"""Memory use, descriptors and threads stay flat over thousands of operations."""

from __future__ import annotations

import gc
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from kvferry.native import core
from kvferry.native.status import EventKind, Status, Verb
from tests.support.process_table import descriptors
from tests.transfer.conftest import MakePair
from tests.transfer.memory import held_bytes
from tests.transfer.native.native_rig import Pair, until, words

MIB = 1 << 20


def list_threads() -> set[int]:
    return set(map(int, os.listdir("/proc/self/task")))  # noqa: PTH208


def threads() -> int:
    return len(list_threads())


def read_cpu_seconds(thread: int) -> float:
    nanoseconds, *_ = Path(f"/proc/self/task/{thread}/schedstat").read_text().split()
    return int(nanoseconds) / 1e9


def stays_flat(step: Callable[[int], None], rounds: int, warm: int) -> None:
    """Assert that, after warm-up, each round leaks at most 40 bytes and no descriptor or thread."""
    for number in range(warm):
        step(number)
    before = held_bytes(), descriptors(), threads()
    for number in range(warm, warm + rounds):
        step(number)
    until(lambda: threads() <= before[2] and descriptors() <= before[1], f"{descriptors()} descriptors, {threads()} threads end")
    grown = held_bytes() - before[0]
    assert grown < 4 * MIB + 40 * rounds, f"{grown} bytes more after {rounds} rounds"


def one_batch(pair: Pair, number: int) -> None:
    places = words(number % 1000, 5000, 9000)
    assert pair.move(Verb.WRITE, places, places, words(1, 100, 1000)) is Status.OK
    pair.results.clear()
    if number % 100 == 0:
        assert pair.link.note(b"n") == Status.OK
    if number % 50 == 0:
        pair.target.look()
        pair.target.seen.clear()


def test_ended_links_need_no_garbage_collection_to_free_their_descriptors():
    endpoint = core.Endpoint()
    before = descriptors()
    links = [endpoint.connect_tcp() for _ in range(100)]
    for link in links:
        link.end()
    assert descriptors() < before + 10
    endpoint.close()


@pytest.mark.extended
def test_ten_thousand_batches_leak_nothing(make_pair: MakePair) -> None:
    pair = make_pair()
    pair.target.open(1)
    stays_flat(lambda number: one_batch(pair, number), 10_000, 5_000)  # The target remembers 4,096 batches.


def test_refused_and_cancelled_batches_leak_nothing(make_pair: MakePair) -> None:
    pair = make_pair()
    pair.target.open(1, (0, 1000))

    def step(number: int) -> None:
        assert pair.move(Verb.WRITE, [0], [number % 10], [1001]) is Status.OUTSIDE_WINDOW
        assert pair.submit(Verb.WRITE, [0], [0], [100]) is Status.OK
        pair.link.cancel(pair.last_batch)
        assert pair.wait(pair.last_batch)[0] in (Status.OK, Status.CANCELLED)
        pair.results.clear()
        pair.target.look()
        pair.target.seen.clear()

    stays_flat(step, 1000, 1000)


def test_opening_and_closing_thousands_of_write_windows_leaks_no_resources(make_pair: MakePair) -> None:
    """A link eventually forgets the closed windows that it wrote to."""
    pair = make_pair()

    def step(number: int) -> None:
        window = number + 1
        pair.target.open(window, (0, 1000), (4096, 1000))
        assert pair.move(Verb.WRITE, [0], [0], [1000], window=window) is Status.OK
        pair.target.close_window(window)
        pair.results.clear()
        pair.target.look()
        pair.target.seen.clear()

    stays_flat(step, 2000, 1000)


def test_hundreds_of_links_leak_nothing(make_pair: MakePair) -> None:
    """The target reports the end of every link, and drops half of them itself."""
    pair = make_pair(connect=False)
    pair.target.open(1)

    def step(number: int) -> None:
        pair.connect()
        pair.links.clear()
        assert pair.move(Verb.WRITE, [0], [0], [100]) is Status.OK
        if number % 2:
            pair.link.end()
        else:
            pair.target.endpoint.drop(pair.served)
            pair.link.end()
        pair.close_fds()
        pair.target.wait(EventKind.LINK_ENDED, link=pair.served)
        pair.target.seen.clear()
        pair.results.clear()

    stays_flat(step, 300, 50)


def test_closed_endpoints_leak_nothing(make_pair: MakePair) -> None:

    def step(number: int) -> None:
        endpoint = core.Endpoint(0)
        region = endpoint.register(np.zeros(1000, dtype=np.uint8))
        endpoint.open_window(1, 1, region, words(0), words(10))
        endpoint.close()

    stays_flat(step, 300, 50)


def test_an_idle_pair_uses_no_cpu(make_pair: MakePair) -> None:
    """Only the pair's threads and the polling one count, because earlier tests may have left busy threads in this process."""
    others = list_threads() - {threading.get_native_id()}
    pair = make_pair()
    pair.target.open(1)
    assert pair.move(Verb.WRITE, [0], [0], [100]) is Status.OK
    pair.target.look(0.2)
    own = list_threads() - others
    assert len(own) > 1
    gc.collect()  # A full collection would run on the polling thread.
    begun = time.monotonic()
    used = sum(map(read_cpu_seconds, own))
    pair.target.endpoint.events(0)
    pair.poll(1.0)
    pair.poll(1.0)
    share = (sum(map(read_cpu_seconds, own)) - used) / (time.monotonic() - begun)
    assert share < 0.02, f"{share:.1%} of a processor"
