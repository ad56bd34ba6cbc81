"""Extra streams on real sockets. tests/system/fabric/test_streams.py checks the rates that they reach."""

import contextlib
import fcntl
import logging
import socket
import sys
from collections import Counter
from types import SimpleNamespace

from kvferry.common import open_files
from kvferry.transfer.receive import inbound
from tests.transfer.transports.paced_rig import PacedLink

SIOCOUTQNSD = 0x894B
FLOW_RATE = 40e6


def test_link_grows_over_all_sources_and_shrinks_when_idle(tmp_path, caplog):
    sources = ("127.0.0.2", "127.0.0.3", "127.0.0.4", "127.0.0.5")
    with caplog.at_level(logging.INFO), PacedLink(tmp_path, FLOW_RATE, 8, sources) as paced:
        paced.send_until(lambda: len(paced.sockets) >= 8)
        assert Counter(sock.getsockname()[0] for sock in paced.sockets[:8]) == dict.fromkeys(sources, 2)
        paced.drain()

        def has_shrunk():
            paced.clock.skipped += 100
            return paced.link.left() == 2

        paced.poll_until(has_shrunk)
        paced.send_until(lambda: paced.link.left() == 8)
        paced.drain()
        assert "disconnected" not in caplog.text


def test_grown_link_survives_the_loss_of_its_streams(tmp_path):
    with PacedLink(tmp_path, FLOW_RATE, 8) as paced:
        paced.send_until(lambda: len(paced.sockets) >= 8)
        for sock in paced.sockets[:7]:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        paced.send_until(lambda: len(paced.sockets) >= 15)
        paced.drain()


def test_receiver_that_is_short_of_files_refuses_only_extra_streams(tmp_path, monkeypatch, caplog):
    short = SimpleNamespace(is_reserved=lambda _: True, create_limit_error=open_files.create_limit_error)
    monkeypatch.setattr(inbound, "open_files", short)
    with caplog.at_level(logging.INFO), PacedLink(tmp_path, FLOW_RATE) as paced:
        paced.send_until(lambda: "cannot add a stream" in caplog.text)
        paced.drain()
        assert paced.link.left() == 2


def test_link_within_a_host_does_not_grow(tmp_path):
    with PacedLink(tmp_path, FLOW_RATE, sources=()) as paced:
        paced.send_until(lambda: True)
        paced.drain()
        assert len(paced.sockets) == 2


def test_one_block_is_spread_over_the_streams_of_a_slow_link(tmp_path):
    """An idle stream's share of the link is lost. This counts streams and retries, because a busy host distorts times."""
    with PacedLink(tmp_path, flow_rate=3e6, min_streams=16, max_streams=16) as paced:

        def is_spread():
            paced.send_until(lambda: True)  # The link measures its rate.
            paced.drain()
            before = paced.link.native_link.stream_stats()
            paced.write(0, 512 << 10)
            paced.drain()
            after = paced.link.native_link.stream_stats()
            return sum(new > old for (old, _), (new, _) in zip(before, after, strict=True)) >= 14

        paced.poll_until(is_spread)


def test_fixed_number_of_streams_stays_and_queues_little(tmp_path):
    unsent = []
    with PacedLink(tmp_path, FLOW_RATE, max_streams=2) as paced:

        def has_sent():
            unsent.extend(int.from_bytes(fcntl.ioctl(sock, SIOCOUTQNSD, bytes(4)), sys.byteorder) for sock in paced.sockets)
            return paced.nbytes >= 12 << 20

        paced.send_until(has_sent)
        assert len(paced.sockets) == 2
    assert 0 < max(unsent) < 1280 << 10  # Two slices of up to 512 KiB, if a burst has inflated the measured rate.
