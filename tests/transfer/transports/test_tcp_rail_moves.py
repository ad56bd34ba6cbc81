"""Moving a link's streams between source addresses while earlier moves are unfinished."""

import contextlib
import os
import socket

from kvferry.common.protocol.links import AvoidedRail
from kvferry.transfer.transports.tcp_rails import TcpRails


def test_choice_of_source_address_ignores_tcp_connections_that_are_shutting_down():
    rails = TcpRails(["a", "b"])
    streams = []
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

        # Each move now overtakes the last stream of the one before it, which is still connecting.
        for earlier, avoided, expected in (("a", "", "ab"), ("a", "b", "aa"), ("a", "", "ab")):
            rails.avoid([AvoidedRail(earlier)])
            connect(1 - len(list_live()))
            source = link.choose(1)
            rails.avoid([AvoidedRail(each) for each in avoided])
            ours, theirs = map(stack.enter_context, socket.socketpair())
            link.add(ours, source)
            theirs.setblocking(False)
            streams.append((source, theirs))
            assert avoided or list_live(), "a stream that may stay must not be moved"
            connect(2 - len(list_live()))
            assert list_live() == list(expected)


def test_tcp_stream_switches_source_address_even_if_its_file_descriptor_has_changed():
    for is_listed in (True, False):
        link = TcpRails(["a", "b"]).open_link("peer")
        ours, theirs = socket.socketpair()
        with ours, theirs, ours.dup():
            link.add(ours, link.choose(0))
            listing = {f"socket:[{os.fstat(ours.fileno()).st_ino}]": ours.fileno()} if is_listed else {}
            ours.close()
            link.move_to(("b",), listing)
            theirs.setblocking(False)
            assert (theirs.recv(1), link.choose(0)) == (b"", "b")
