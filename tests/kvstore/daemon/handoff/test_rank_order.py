"""A peer's request may reach a sidecar before it has read what its own rank has already sent."""

import socket
from unittest.mock import MagicMock

from kvferry.kvstore.daemon.handoff import ranks
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.channel import encode_frames
from kvferry.types import DevicePath


async def test_probe_does_not_overtake_the_announcement_of_its_path(monkeypatch):
    exchange = MagicMock()
    exchange.offers.has_offer.return_value = False
    monkeypatch.setattr(ranks, "Exchange", lambda *_: exchange)
    monkeypatch.setattr(ranks, "PoolPlane", MagicMock())
    ours, theirs = socket.socketpair()
    channel = ranks.RankChannel(ours, MagicMock(), MagicMock(), 0, MagicMock(), MagicMock())
    exposed = m.Exposed(1, (DevicePath.NIXL,), 0, b"")
    with theirs:
        theirs.sendall(encode_frames([exposed]))
        channel.submit(m.Send("probe", early=True, path=DevicePath.NIXL, is_probe=True), None, print)
        channel.close()
    assert [name for name, _, _ in exchange.method_calls if name in ("receive", "submit")] == ["receive", "submit"]
    exchange.receive.assert_called_once_with([exposed])
