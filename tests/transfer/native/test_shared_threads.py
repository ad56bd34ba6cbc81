"""Streams that stop anywhere in a frame, and outnumber the core's threads."""

import math
import queue
import random
import socket
import struct
import threading
from contextlib import ExitStack, closing

import numpy as np

from kvferry.native import core
from kvferry.native.status import Status, Verb
from kvferry.transfer.polling import start_polling
from tests.transfer.hand_made import COMMAND, MAGIC
from tests.transfer.native.native_rig import sealed, tcp_sockets, with_digest, words

NUM_PEERS = 40
SHARE_BYTES = 4096
WRITE = 1
NOTE = 3
REPLY = struct.Struct("<IBBHQIIQ")


class SlowPeer:
    """Sends random writes, refused writes and notes in random pieces, and knows what they must lead to."""

    def __init__(self, sock, offset, chance):
        self.sock = sock
        self.unsent = b""
        self.replies = b""
        self.memory = bytearray(SHARE_BYTES)
        for op in range(1, 6):
            kind = chance.choice((WRITE, WRITE, NOTE))
            is_stale = chance.random() < 0.3
            start = chance.randrange(2048)
            data = chance.randbytes(chance.randrange(1, 2048))
            head = COMMAND.pack(MAGIC, kind, 0, 0, op, 0, 1, 1, 1 + is_stale, 0, bytes(16), kind != NOTE, 0, len(data))
            self.unsent += sealed(head)
            if kind != NOTE:
                self.unsent += with_digest(struct.pack("<QQ", offset + start, len(data)))
            self.unsent += with_digest(data)
            if kind == WRITE:
                self.replies += sealed(REPLY.pack(MAGIC, 1, Status.STALE_WINDOW if is_stale else 0, 0, op, 0, 0, len(data)))
                if not is_stale:
                    self.memory[start : start + len(data)] = data

    def send(self, nbytes):
        self.sock.sendall(self.unsent[:nbytes])
        self.unsent = self.unsent[nbytes:]


def test_native_core_serves_a_healthy_link_while_other_peers_stall_in_the_middle_of_a_frame(run_seed):
    def words(*values):
        return np.array(values, np.uint64)

    chance = random.Random(run_seed)
    ours = np.zeros(SHARE_BYTES, np.uint8)
    theirs = np.zeros((NUM_PEERS + 1) * SHARE_BYTES, np.uint8)
    with ExitStack() as stack:
        source, target = (stack.enter_context(closing(core.Endpoint())) for _ in range(2))
        source.register(ours)
        target.register(theirs)
        target.open_window(1, 1, 0, words(0), words(len(theirs)))

        def connect():
            near, far = tcp_sockets()
            near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with far:
                target.serve_tcp(0, far.fileno())
            return stack.enter_context(near)

        peers = [SlowPeer(connect(), SHARE_BYTES * (number + 1), chance) for number in range(NUM_PEERS)]
        (link := source.connect_tcp()).add_stream(connect().fileno())
        for batch in range(1, 21):
            for peer in peers:
                peer.send(chance.randrange(chance.choice((16, 100, 1500))))
            ours[:] = batch
            link.submit(batch, 1, 0, 1, 1, bytes(16), 0, 0, words(0), words(0), words(SHARE_BYTES), math.inf)
            assert [done[:2] for done in link.poll(60)] == [(batch, Status.OK)]
            assert (theirs[:SHARE_BYTES] == batch).all()
        for peer in peers:
            peer.send(len(peer.unsent))
        for peer in peers:
            with peer.sock.makefile("rb") as replies:
                assert replies.read(len(peer.replies)) == peer.replies
    assert theirs[SHARE_BYTES:].tobytes() == b"".join(peer.memory for peer in peers)


def test_native_core_poller_does_not_starve_a_link_while_other_endpoints_are_always_ready():
    is_done = threading.Event()
    arrived = queue.SimpleQueue()
    with ExitStack() as stack:
        source, target, *busy = (stack.enter_context(closing(core.Endpoint())) for _ in range(10))
        for endpoint in (source, target):
            endpoint.register(np.zeros(8, np.uint8))
        near, far = map(stack.enter_context, tcp_sockets())
        (link := source.connect_tcp()).add_stream(near.fileno())

        def take_turn(_):
            for completion in link.poll(0):
                arrived.put(completion[:2])
            return None if link.ended else 600.0

        stack.callback(start_polling(link, take_turn).wait)
        for each in busy:
            stack.callback(start_polling(each, lambda _: None if is_done.is_set() else 0.0).wait)
        stack.callback(link.end)
        stack.callback(is_done.set)
        target.open_window(1, 1, 0, words(0), words(8))
        target.serve_tcp(0, far.fileno())
        for batch in range(1, 21):
            link.submit(batch, Verb.WRITE, 0, 1, 1, bytes(16), 0, 0, words(0), words(0), words(8), math.inf)
            assert arrived.get(timeout=60) == (batch, Status.OK)
