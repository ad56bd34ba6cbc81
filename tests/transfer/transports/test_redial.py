"""How often a broken stream is tried again, and what becomes of a link that lacks some."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvferry.clock import ManualClock
from kvferry.errors import ConfigError, KvferryError, MemoryUnavailableError, OverloadedError, PeerUnavailableError
from kvferry.transfer import native
from kvferry.transfer.transports.reconnecting_link import ReconnectingLink, redial_pause
from kvferry.transfer.transports.tcp import MAX_STREAMS, TcpOptions
from kvferry.types import Incarnation, NodeAddress, NodeId, Path
from tests.transfer.transports.far_end import wait_until


def test_reconnect_backoff_grows_up_to_a_limit() -> None:
    for seed in range(100):
        random = Random(seed)
        pauses = [redial_pause(attempt, random) for attempt in range(1, 40)]
        assert 0.01 <= pauses[0] <= 0.02
        assert all(0.5 * min(5.0, 0.02 * 2**n) <= pause <= min(5.0, 0.02 * 2**n) for n, pause in enumerate(pauses))
    assert 2.5 <= redial_pause(10**9, Random(0)) <= 5.0


@pytest.mark.parametrize("streams", [-1, 0, MAX_STREAMS + 1])
def test_invalid_number_of_streams_is_a_configuration_error(streams: int) -> None:
    with pytest.raises(ConfigError, match="streams"):
        TcpOptions(streams)


class Streams:
    """A native link of which only the number of its streams counts."""

    def __init__(self) -> None:
        self.streams = 0
        self.broken = 0
        self.ended = False

    def broken_streams(self) -> int:
        broken = self.broken
        self.broken = 0
        return broken

    def poll(self, seconds: float) -> list[Any]:
        return []

    def end(self) -> None:
        self.ended = True


class Device:
    """Has room for so many streams. ``asked``: how often for one more."""

    def __init__(self, room: int, refusal: KvferryError) -> None:
        self.link = Streams()
        self.asked = 0
        self._room = room
        self._refusal = refusal

    def join(self, stream: int, seconds: float) -> None:
        self.asked += 1
        if self.link.streams >= self._room:
            raise PeerUnavailableError("RDMA does not lead to the peer") from self._refusal
        self.link.streams += 1

    def connect(self, streams: int) -> ReconnectingLink:
        peer = NodeAddress(NodeId("peer"), Incarnation("0" * 16))
        made = ReconnectingLink(cast("native.Link", self.link), peer, Path.RDMA, self.join, ManualClock())
        made.connect(streams, 1.0)
        return made


@pytest.mark.parametrize("refusal", [OverloadedError("others need it"), MemoryUnavailableError("it is full")])
def test_link_uses_fewer_parallel_connections_if_the_peer_refuses_more(refusal: KvferryError) -> None:
    device = Device(2, refusal)
    link = device.connect(4)
    assert (link.left(), link.ended, device.asked) == (2, False, 3)
    assert "streams: 2" in link.detail


@pytest.mark.parametrize(("room", "refusal"), [(0, OverloadedError("others need it")), (2, ConfigError("no way leads there"))])
def test_connect_fails_if_no_stream_opens_or_a_stream_fails_for_a_reason_other_than_peer_capacity(
    room: int, refusal: KvferryError
) -> None:
    device = Device(room, refusal)
    with pytest.raises(PeerUnavailableError):
        device.connect(4)
    assert device.link.ended


def test_link_continues_without_a_broken_stream_if_the_overloaded_peer_refuses_to_reconnect_it() -> None:
    device = Device(2, OverloadedError("others need it"))
    link = device.connect(2)
    device.link.streams = 1
    device.link.broken = 1
    device._room = 1
    link.poll(0.0)
    wait_until(lambda: not link._redialing)
    assert (link.left(), link.ended, link.error, device.asked) == (1, False, None, 3)


@pytest.mark.parametrize(("failures", "spare"), [(0, 0), (1, 1), (2, 3), (1, 0), (3, 2)])
def test_connecting_to_a_peer_is_retried_once_per_alternative_network_path(failures: int, spare: int) -> None:
    native: Any = SimpleNamespace(streams=0, ended=False)
    native.end = lambda: setattr(native, "ended", True)
    tries = 0

    def join(stream: int, seconds: float) -> None:
        nonlocal tries
        tries += 1
        if tries <= failures:
            raise PeerUnavailableError("no way") from OSError()
        assert stream == native.streams
        native.streams += 1

    link = ReconnectingLink(native, NodeAddress(NodeId("n"), Incarnation("1")), Path.TCP, join, ManualClock())
    if failures > spare:
        with pytest.raises(PeerUnavailableError, match="no way"):
            link.connect(2, 1.0, spare)
        assert tries == spare + 1
    else:
        link.connect(2, 1.0, spare)
        assert native.streams == 2
    assert native.ended == (failures > spare)
