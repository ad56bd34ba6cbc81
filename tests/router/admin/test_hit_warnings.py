"""``kvferry status`` names what lowers cache hits. The engines are fakes with the real feed, behind a proxy that can break it."""

import asyncio
import contextlib
from dataclasses import dataclass, field
from unittest import mock

import msgspec
import pytest
import zmq.asyncio
from aiohttp import web

from kvferry.cli import main
from kvferry.common.protocol import cache_runs
from kvferry.common.protocol.trails import FEATURES_HEADER
from kvferry.config import Common
from kvferry.errors import PeerUnavailableError
from kvferry.router.scheduling.history import RoutingHistory, hash_prefixes
from kvferry.workers.feed.route import pull_updates
from tests.fakes import https, sglang, vllm
from tests.fakes.cache_feed import MockFeed
from tests.fakes.cluster import eventually
from tests.fakes.features import ReportingVllm

FAULTS = {
    "502": "returns HTTP 502",
    "404": "returns HTTP 404",
    "silent": "is silent",
    "stalls": "is silent",
    "junk": "is malformed",
}


class ProxiedFeed(MockFeed):
    fault = ""

    async def handle(self, request):
        if self.fault.isdecimal():
            return web.Response(status=int(self.fault))
        if self.fault in ("junk", "absent"):
            return web.Response(body=b"<html>" * (self.fault == "junk"))
        if not self.fault:
            return await super().handle(request)
        response = web.StreamResponse()
        await response.prepare(request)
        if self.fault == "stalls":
            snapshot = await anext(pull_updates(self._request, 0))
            await response.write(cache_runs.LENGTH.pack(len(snapshot)) + snapshot)
        await asyncio.Event().wait()
        return response


@dataclass
class FeedingVllm(ReportingVllm):
    announced: str = "resume, samples, runs"
    fault: str = ""
    feed: ProxiedFeed = field(default_factory=ProxiedFeed)

    async def handle(self, request):
        self.feed.fault = self.fault
        if request.path == cache_runs.PATH:
            return await self.feed.handle(request)
        return await super().handle(request)


@pytest.fixture(autouse=True)
def _scale_time(monkeypatch):
    monkeypatch.setattr(vllm, "FakeVllm", FeedingVllm)
    monkeypatch.setattr(Common, "set_up_tool", lambda *_: None)
    monkeypatch.setattr("kvferry.workers.feed.route.HEARTBEAT_SECONDS", 0.02)
    seconds = {
        "cluster._POLL_SECONDS": 0.05,
        "fleet.pairs._HEALTH_CHECK_SECONDS": 0.1,
        "admin.features._TICK_SECONDS": 0.02,
        "admin.features._FEED_GRACE_SECONDS": 0.1,
        "admin.service._TRACK_SECONDS": 0.02,
        "backends.proxy.mirrors.feed._SILENCE_SECONDS": 0.3,
        "backends.proxy.mirrors.feed._MAX_RETRY_SECONDS": 0.1,
        "backends.proxy.kv_events._RETRY_SECONDS": 0.3,
    }
    for name, value in seconds.items():
        monkeypatch.setattr(f"kvferry.router.{name}", value, raising=False)


async def read_status(fleet, capsys):
    fleet.cluster.router.admin._replies.clear()
    trust = [f"--http-ca-file={https.get_ca_file()}"] if https.IS_ON else []
    capsys.readouterr()
    await asyncio.to_thread(main, ["status", f"--router={fleet.http.base_url}", *trust])
    return " ".join(capsys.readouterr().out.split())


def list_reasons(ready):
    """Return why each instance unexpectedly runs without its feed."""
    entries = ((each["name"], off) for each in ready["instances"] for off in each["features_off"])
    return {name: off["reason"] for name, off in entries if off["feature"] == "cache_feed" and not off["expected"]}


async def wait_for_reasons(fleet, expected):
    def is_shown(ready):
        reasons = list_reasons(ready)
        return reasons.keys() == expected.keys() and all(text in reasons[url] for url, text in expected.items())

    await fleet.until(is_shown)


@pytest.mark.slow
async def test_lost_feeds_are_named_with_their_causes_until_they_recover(capsys):
    broken = [{"fault": fault} for fault in FAULTS]
    broken[0]["off"] = 502  # Its proxy fails all of kvferry's routes.
    idle = [{}, {"fault": "absent"}, {"announced": "resume, samples"}]
    async with vllm.vllm_cluster(idle, broken) as fleet:
        await wait_for_reasons(fleet, {each.url: FAULTS[each.fault] for each in fleet.decode})
        status = await read_status(fleet, capsys)
        assert status.startswith("Degraded")
        assert f"{fleet.decode[0].url} runs without cache_feed, because its cache feed returns HTTP 502" in status
        assert await fleet.counted(f'feature_off{{expected="false",feature="cache_feed",node="{fleet.decode[2].url}"}}') == 1

        for server in fleet.decode:
            server.fault = ""
        await wait_for_reasons(fleet, {})
        await eventually(lambda: is_healthy(fleet, capsys), "the fleet is healthy")


async def is_healthy(fleet, capsys):
    return (await read_status(fleet, capsys)).startswith("Healthy")


async def test_empty_feed_is_a_fault_only_if_it_has_worked():
    async with vllm.vllm_cluster([{"fault": "404"}], [{}]) as fleet:
        [without] = fleet.prefill
        [working] = fleet.decode
        await wait_for_reasons(fleet, {without.url: "returns HTTP 404"})
        monitor = fleet.cluster.router.admin._vllm_monitors[working.url]
        await eventually(lambda: monitor._feed_worked_at > monitor.reset_at, "a health check has seen the feed work")
        without.fault = working.fault = "absent"
        with mock.patch("kvferry.workers.feed.log.report_off"):
            working.feed.log.apply([{"type": "BlockStored"}])  # The log fails on this, and ends its streams.
        await wait_for_reasons(fleet, {working.url: "ends without a snapshot"})


async def test_lost_feed_of_one_sglang_rank_is_named(monkeypatch):
    feeds = [ProxiedFeed(), ProxiedFeed()]
    feeds[1].fault = "502"
    handle = sglang.FakeSglang.handle

    async def handle_with_feed(server, request):
        if request.path == cache_runs.PATH:
            return await feeds[int(request.query["rank"])].handle(request)
        response = await handle(server, request)
        if server.mode == "prefill":
            response.headers[FEATURES_HEADER] = "runs"
        return response

    monkeypatch.setattr(sglang.FakeSglang, "handle", handle_with_feed)
    async with sglang.serve_pair(num_ranks=(2, 1)) as (cluster, _, _):
        fleet = vllm.VllmCluster(cluster.http, [], [], cluster)
        await fleet.until(lambda ready: "returns HTTP 502 (rank 1)" in str(list_reasons(ready)))
        feeds[1].fault = ""
        await wait_for_reasons(fleet, {})


@pytest.mark.slow
@pytest.mark.parametrize("has_feed", [False, True])
async def test_kv_events_that_are_unreachable_or_malformed_are_named(tmp_path, monkeypatch, has_feed):
    monkeypatch.chdir(tmp_path)  # The absolute path can be too long for a socket.
    settings = {"fault": "404"} if has_feed else {"announced": "resume, samples"}
    async with vllm.vllm_cluster([settings | {"events_endpoint": "ipc://events"}], [{}]) as fleet:
        url = fleet.prefill[0].url
        await wait_for_reasons(fleet, {url: "must guess" if has_feed else "the port of its KV events is unreachable"})
        with zmq.asyncio.Context() as context, context.socket(zmq.PUB) as publisher:
            publisher.linger = 0
            publisher.bind("ipc://events")
            await wait_for_reasons(fleet, {url: "HTTP 404; the router reads a weaker source"} if has_feed else {})
            if not has_feed:
                async with publishing(publisher, b"\xc1"):
                    await wait_for_reasons(fleet, {url: "its KV events are malformed"})
                async with publishing(publisher, msgspec.msgpack.encode([0.0, [], 0])):
                    await wait_for_reasons(fleet, {})


@contextlib.asynccontextmanager
async def publishing(publisher, payload):
    async def publish():
        while True:
            await publisher.send_multipart([b"", bytes(8), payload])
            await asyncio.sleep(0.02)

    task = asyncio.create_task(publish())
    try:
        yield
    finally:
        task.cancel()


async def test_full_history_failing_lookups_and_estimates_are_named(capsys, monkeypatch):
    monkeypatch.setattr("kvferry.router.scheduling.index._PAUSE_SECONDS", 0)
    async with vllm.vllm_cluster([{"announced": "resume, samples"}] * 2, [{"announced": "resume, samples"}]) as fleet:
        await fleet.until(lambda ready: ready["whole"])
        admin = fleet.cluster.router.admin
        watch, _ = admin._histories
        watch._backend.history = RoutingHistory(max_prefixes=2)
        for number in range(2):
            watch._backend.history.record(hash_prefixes(number, bytes(100)), ("name",))
            await eventually(lambda number=number: watch._generation > number, "the router has seen the generation")
        index = watch._backend.prefixes.index
        with mock.patch.object(index._directory, "locate", side_effect=PeerUnavailableError("Redis is busy")):
            for _ in range(4):
                assert not await index.shares([b"key"])
        assert (await fleet.ask()).is_success

        status = await read_status(fleet, capsys)
        assert status.startswith("Degraded")
        assert "The routing history is full" in status
        assert "lookups keep failing: Redis is busy" in status
        assert "Routed by estimate: 1 request, because no instance reports" in status

        monkeypatch.setattr("kvferry.router.scheduling.index._FAULT_SECONDS", 0)
        monkeypatch.setattr("kvferry.router.admin.hit_warnings._MIN_HISTORY_SECONDS", 0)
        status = await read_status(fleet, capsys)
        assert status.startswith("Healthy")
        assert "routing history" not in status
