"""Counts the messages of a hand-off between real sidecars, and the times that it wakes their threads."""

import asyncio
import threading
from collections import Counter

import pytest

from kvferry.config import PathPolicy
from kvferry.transfer import polling
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.channel import Channel
from kvferry.types import Path, Verify
from tests.kvstore.daemon.cluster import cluster_in, hand_off

NUM_TRIES = 5


@pytest.mark.parametrize("path", [Path.SHM, Path.TCP])
async def test_handoff_takes_one_round_trip_and_each_event_is_handled_by_the_thread_that_sees_it(tmp_path, monkeypatch, path):
    loop = asyncio.get_running_loop()
    counts = Counter()
    send = Channel.send
    serve = polling._Poller._serve
    wake_loop = loop.call_soon_threadsafe

    def count_messages(channel, messages, *rest):
        counts.update(type(message).__name__ for message in messages if not isinstance(message, m.Ping))
        send(channel, messages, *rest)

    def count_polls(poller, keys):
        counts["polls"] += 1
        return serve(poller, keys)

    def count_hops(*arguments, **options):
        counts["hops to the event loop"] += threading.current_thread().name == "kvferry-poll"
        return wake_loop(*arguments, **options)

    monkeypatch.setattr(Channel, "send", count_messages)
    monkeypatch.setattr(polling._Poller, "_serve", count_polls)
    monkeypatch.setattr(loop, "call_soon_threadsafe", count_hops)
    async with cluster_in(tmp_path) as cluster:
        for name in "pd":
            await cluster.sidecar(name, pool_bytes=1 << 20, path=PathPolicy((path,)), verify=Verify.OFF)
        engines = [await cluster.engine(name, 1) for name in "pd"]
        await hand_off(*engines, "connects")
        tries = []
        for number in range(NUM_TRIES):
            counts.clear()
            await hand_off(*engines, f"r{number}")
            tries.append(counts.copy())

    # A timer can add a wake-up to any one hand-off.
    assert 1 <= min(each.pop("polls") for each in tries) <= 2  # The arrival and its acknowledgement.
    assert min(each.pop("hops to the event loop", 0) for each in tries) == 0
    assert tries == [{"Offer": 1, "Fill": 1, "Call": 1, "Answer": 2, "Released": 1}] * NUM_TRIES
