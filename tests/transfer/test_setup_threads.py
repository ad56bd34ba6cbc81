"""The bounded threads for connection set-up, and handshakes that wait without one."""

import random
import socket
import threading
import time
from collections import Counter
from contextlib import ExitStack

import pytest

from kvferry.transfer.protocol.steps import Wait
from kvferry.transfer.receive.acceptor import ACCEPTOR
from kvferry.transfer.setup_threads import _SetUpThreads
from tests.transfer.transports.far_end import wait_until


def count_named(name):
    return sum(thread.name == name for thread in threading.enumerate())


def test_connection_setup_for_frozen_peers_cannot_occupy_all_setup_threads(run_seed):
    chance = random.Random(run_seed)
    threads = _SetUpThreads("under test", 8)
    thawed = threading.Event()
    started = Counter()

    def block(peer):
        started[peer] += 1
        return thawed.wait(60)

    frozen = []
    try:
        for number in range(200):
            peer = chance.randrange(3)
            delay = chance.choice((0, 0, 0.001))
            is_urgent = peer == 0 or chance.random() < 0.5
            if number % 4:
                frozen.append(threads.submit(peer, lambda peer=peer: block(peer), is_urgent=is_urgent, delay=delay))
            else:
                assert threads.submit("healthy", lambda number=number: number, delay=delay).result(60) == number
        assert 3 <= started.total() <= 7
    finally:
        thawed.set()
    assert all(job.result(60) for job in frozen)
    wait_until(lambda: not count_named("under test"))


def test_delayed_setup_task_can_be_cancelled_before_it_starts():
    threads = _SetUpThreads("under test", 2)
    late = threads.submit("peer", pytest.fail, delay=0.2)
    assert late.cancel()
    with pytest.raises(ZeroDivisionError):
        threads.submit("peer", lambda: 1 / 0).result(60)
    wait_until(lambda: not count_named("under test"))


def read_message(sock, seconds):
    yield Wait(time.monotonic() + seconds, 1, lambda header: header[0])
    return sock.recv(256, socket.MSG_DONTWAIT)[1:]


def test_handshakes_need_no_thread_until_a_whole_message_has_arrived():
    with ExitStack() as stack:
        pairs = [[stack.enter_context(end) for end in socket.socketpair()] for _ in range(43)]
        *slow, (healthy, _), (closing, _), (_, silent) = pairs
        waiting = [ACCEPTOR.shake_hands(far, read_message(far, 60)) for _, far in pairs[:-1]]
        for near, _ in slow:
            near.sendall(b"\x02a")
        healthy.sendall(b"\x02ok")
        closing.sendall(b"\x02c")
        closing.close()
        assert [each.result(60) for each in waiting[-2:]] == [b"ok", b"c"]
        assert isinstance(ACCEPTOR.shake_hands(silent, read_message(silent, 0)).exception(60), TimeoutError)
        assert not any(each.done() for each in waiting[:-2])
        for near, _ in slow:
            near.sendall(b"b")
        assert {each.result(60) for each in waiting[:-2]} == {b"ab"}
