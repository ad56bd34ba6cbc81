"""A router's cache feed must not keep an engine from stopping."""

from unittest import mock

import pytest

from kvferry.common.protocol.cache_runs import LENGTH
from kvferry.router.backends.proxy.mirrors.feed import FeedMirror
from kvferry.router.fleet.engine_cache import EngineCache
from kvferry.types import Role
from kvferry.workers.feed.log import FeedLog


@pytest.mark.parametrize(("is_ready", "num_reads"), [(True, 4), (False, 2)])
async def test_idle_feed_is_closed_only_if_its_instance_is_not_ready(monkeypatch, is_ready, num_reads):
    monkeypatch.setattr(FeedMirror, "_subscribe", mock.AsyncMock())
    frames = []
    FeedLog(has_copies=True).request("router", lambda update: frames.append(LENGTH.pack(len(update)) + update))
    heartbeat = LENGTH.pack(0)
    response = mock.Mock(read_part=mock.AsyncMock(side_effect=[*frames, heartbeat, heartbeat, b""]))
    client = mock.Mock()
    registry = mock.Mock()
    registry.records = {client.name: mock.Mock(is_ready=is_ready)}
    mirror = FeedMirror(client, Role.DECODE, "/feed", EngineCache(), clock=mock.Mock(), registry=registry)
    await mirror._read_frames(response, mock.Mock())
    mirror.close()
    assert response.read_part.await_count == num_reads
