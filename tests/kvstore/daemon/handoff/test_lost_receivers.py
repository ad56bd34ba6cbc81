"""A sender frees the KV of a receiver that is lost while it has no request open, and no other KV."""

import asyncio

import pytest

from kvferry.kvstore.daemon.handoff.peers import Peers
from kvferry.transfer.exchange.messages import Renew, Send
from kvferry.transfer.exchange.turns import Turns
from tests.kvstore.daemon.cluster import cluster_in
from tests.support.daemons import Control
from tests.workers.vllm.handoff.device_ranks import DeviceRank


@pytest.mark.parametrize("lost", ["channel", "rank"])
async def test_kv_of_queued_loads_is_freed_when_their_receiver_is_lost(tmp_path, monkeypatch, lost):
    answered = set()
    channels = set()
    receive = Peers._receive
    is_behind = Turns._is_behind

    def note_answers(self, peer, messages):
        before = dict(peer.calls)
        receive(self, peer, messages)
        channels.add(peer.channel)
        answered.update((before[each][0].name, type(before[each][0])) for each in before.keys() - peer.calls.keys())

    def waits(self, turn, now):
        if turn.name == "partial":
            return getattr(turn.owner, "num_credits", 0) > 0
        return turn.name in ("watched", "unwatched") or is_behind(self, turn, now)

    monkeypatch.setattr(Peers, "_receive", note_answers)
    monkeypatch.setattr(Turns, "is_empty", False)
    monkeypatch.setattr(Turns, "_is_behind", waits)
    monkeypatch.setattr("kvferry.transfer.exchange.turns._MIN_PART_BYTES", 1)
    monkeypatch.setattr("kvferry.transfer.exchange.turns._BRIEF_PARTS", 0)  # A brief load has no turn to wait for.
    async with cluster_in(tmp_path) as cluster:
        for name in "pd":
            await cluster.sidecar(name, pool_bytes=1 << 20)
        ranks = [DeviceRank(Control(name, tmp_path), keep_seconds=3600) for name in "pd"]
        p, d = await asyncio.gather(*map(cluster.stack.enter_async_context, ranks))
        p.prefill("unrequested", [19])
        for name, blocks in {"partial": range(16), "watched": [16], "unwatched": [17]}.items():
            p.prefill(name, blocks)
            d.load(name, blocks, p, early=name == "watched")
        await d.until(lambda: answered >= {("partial", Send), ("watched", Renew), ("unwatched", Renew)})
        assert not p.poll().sent
        (channels.pop() if lost == "channel" else d.agent.engine._outbox.link).disconnect()
        await p.until(lambda: len(p.sent) >= 3)
        assert p.sent == {"partial", "watched", "unwatched"}
