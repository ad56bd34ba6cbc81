"""Which thread reads a rank's channel, on a real socket and the kernel's epoll."""

import asyncio
import socket
import threading
import weakref

import pytest

from kvferry.transfer.exchange.channel import encode_frames
from kvferry.transfer.exchange.messages import Answer
from kvferry.transfer.exchange.serial import Serial
from kvferry.workers.handoff.shared_channel import SharedChannel
from tests.support.daemons import eventually


class Rank:
    """``readers`` has the ID of each message, with the thread that has read it."""

    def __init__(self):
        ours, self.sidecar = socket.socketpair()
        self.readers = []
        self.closers = []
        self.errors = []
        serial = Serial(lambda: None, self.errors.append)
        self.channel = SharedChannel(ours, self._receive, lambda: self.closers.append(threading.get_native_id()), serial)

    async def start_waiting(self, is_done):
        """Return a thread once it has had the time to fall asleep. A test must also pass if it has not."""
        thread = threading.Thread(target=self.channel.read_until, args=(is_done, 600), daemon=True)
        thread.start()
        await until(lambda: self.channel._is_waiting)
        await asyncio.sleep(0.01)
        return thread

    def _receive(self, messages):
        self.readers += [(message.id, threading.get_native_id()) for message in messages]


async def until(condition):
    async def check():
        return condition()

    await eventually(check, "the condition holds", 60)


@pytest.fixture
async def rank():
    rank = Rank()
    yield rank
    rank.channel.close()
    rank.sidecar.close()
    assert not rank.errors


async def test_waiting_thread_reads_a_message_and_the_event_loop_reads_it_otherwise(rank):
    thread = await rank.start_waiting(lambda: rank.readers)
    rank.sidecar.send(encode_frames([Answer(1)]))
    thread.join(60)
    rank.sidecar.send(encode_frames([Answer(2)]))
    await until(lambda: len(rank.readers) == 2)
    assert rank.readers == [(1, thread.native_id), (2, threading.get_native_id())]


async def test_event_loop_gets_what_the_waiting_thread_leaves_unread(rank):
    thread = await rank.start_waiting(lambda: rank.readers)
    rank.sidecar.send(encode_frames([Answer(number, metadata=bytes(1000)) for number in range(150)]))  # That takes three reads.
    thread.join(60)
    await until(lambda: len(rank.readers) == 150)
    assert [number for number, _ in rank.readers] == list(range(150))


async def test_wait_ends_on_a_wake_up_or_its_timeout(rank):
    assert rank.channel.read_until(lambda: False, 0.001)
    for _ in range(2):
        done = threading.Event()
        thread = await rank.start_waiting(done.is_set)
        done.set()
        rank.channel.wake()
        await until(lambda thread=thread: not thread.is_alive())


@pytest.mark.parametrize("data", [b"", b"\1\0\0\0x"])
async def test_event_loop_closes_a_channel_whose_end_a_waiting_thread_has_read(rank, data):
    thread = await rank.start_waiting(lambda: False)
    rank.sidecar.send(data) if data else rank.sidecar.close()
    thread.join(60)
    assert not thread.is_alive()
    await until(lambda: rank.closers)
    await asyncio.sleep(0)
    assert rank.closers == [threading.get_native_id()]
    assert not rank.channel.read_until(lambda: False, 600)


async def test_closing_ends_the_wait_and_frees_all_descriptors(rank):
    thread = await rank.start_waiting(lambda: False)
    waiter = weakref.ref(rank.channel._waiter)
    rank.channel.close()
    thread.join(60)
    assert waiter() is None
    assert rank.channel._standby.closed
