"""Moving a link's streams between source addresses while earlier moves are unfinished."""

import contextlib
import socket

from kvferry.links import AvoidedRail
from kvferry.transfer.transports.tcp_rails import TcpRails


def test_a_stream_that_was_shut_down_but_is_still_open_does_not_count():
    rails, streams = TcpRails(["a", "b"]), []
    link = rails.open_link("peer")
    with contextlib.ExitStack() as stack:

        def connect(count):
            for index in range(count):
                ours, theirs = map(stack.enter_context, socket.socketpair())
                link.add(ours, source := link.choose(index))
                theirs.setblocking(False)
                streams.append((source, theirs))

        def list_live():
            live = []
            for source, theirs in streams:
                try:
                    theirs.recv(1)
                except BlockingIOError:
                    live.append(source)
            return sorted(live)

        for avoided, expected in (("", "ab"), ("b", "aa"), ("", "ab"), ("a", "bb"), ("", "ab")):
            rails.avoid([AvoidedRail(each) for each in avoided])
            connect(2 - len(list_live()))
            assert list_live() == list(expected)
