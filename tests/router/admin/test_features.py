"""The router shows which features its instances run without. They are listed only by URL."""

import asyncio

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvferry.common.protocol.features import FeatureOff
from kvferry.router.admin import features
from tests.fakes import vllm
from tests.fakes.cluster import eventually
from tests.fakes.features import ReportingVllm
from tests.fakes.vllm import vllm_cluster

UNFIT = FeatureOff("moves_with_kv", "this release of the engine lacks Scheduler.step")
NO_KEY = FeatureOff("audits", "the engine has no key", expected=True)
NO_CONNECTOR = FeatureOff("failover", "it has another connector", expected=True)
NO_PLUGIN = {"off": None, "announced": ""}
RUST = NO_PLUGIN | {"owner": "vllm-frontend-rs"}
COUNTERS = {"metrics": 'vllm:kvferry_prompt_tokens_total{engine="0",source="computed"} 0.0\n'}
MOVES = {"failover", "moves_with_kv"}

# An instance's attributes, the features that alert, the expected ones, and a part of each reason.
CASES = {
    "healthy": (COUNTERS, set(), set(), ""),
    "patch does not fit": ({"off": [NO_KEY, UNFIT]}, {"moves_with_kv"}, {"audits"}, "the engine"),
    "router lacks the key": ({"off": [UNFIT], "api_key": "secret"}, {"moves_with_kv"}, set(), "Scheduler.step"),
    "feed needs the key": ({"announced": "resume, runs", "api_key": "secret"}, set(), {"cache_feed"}, "--engine-api-key-file"),
    "later release": ({"off": [FeatureOff("new", "\x1b at redis://a:b@c")]}, {"new"}, set(), r"\x1b at redis://***@c"),
    "Rust frontend": (RUST, {*MOVES, "cache_feed", "connector_metrics"}, set(), "VLLM_USE_RUST_FRONTEND"),
    "plug-in not loaded": (NO_PLUGIN | COUNTERS, {*MOVES, "cache_feed"}, set(), "VLLM_PLUGINS"),
    "proxy drops request headers": ({"drops": ("requests",)}, MOVES, set(), "x-kvferry-trail from the requests"),
    "proxy drops response headers": ({"drops": ("responses",)}, {*MOVES, "cache_feed"}, set(), "from its responses"),
    "proxy drops both": ({"drops": ("requests", "responses")}, {*MOVES, "cache_feed"}, set(), "a proxy removes"),
    "proxy answers health checks": ({"announced": ""}, {*MOVES, "cache_feed"}, set(), "health checks"),
    "NIXL behind a proxy": ({"off": [NO_CONNECTOR], "announced": "", "drops": ("requests",)}, set(), {"failover"}, "connector"),
    "proxy blocks the report": ({"off": None} | COUNTERS, set(), {"feature_report"}, "a proxy"),
    "plain engine": (NO_PLUGIN, set(), {"failover"}, "without kvferry"),
    "malformed report": ({"off": [7]}, set(), {"feature_report"}, "a proxy"),
    "route fails": ({"off": 502}, set(), set(), ""),
}


@pytest.fixture(autouse=True)
def _poll_reporting_servers_quickly(monkeypatch):
    monkeypatch.setattr(vllm, "FakeVllm", ReportingVllm)
    monkeypatch.setattr(features, "_TICK_SECONDS", 0.05)
    monkeypatch.setattr(features, "_POLL_SECONDS", 0.05)


async def read_gauge(router, server, expected):
    families = text_string_to_metric_families((await router.http.get("/metrics")).text)
    [gauge] = [family for family in families if family.name == "kvferry_feature_off"]
    return {each.labels["feature"] for each in gauge.samples if {server.url, expected} <= set(each.labels.values())}


async def test_disabled_features_are_listed_with_their_reason_and_only_unexpected_ones_warn():
    async with vllm_cluster(prefill=[{}], decode=[attributes for attributes, *_ in CASES.values()]) as router:
        await eventually(lambda: all(each.num_polls > 1 for each in router.decode), "all reports have been read", 60)
        ready = await router.until(lambda body: body["whole"])
        listed = {each["name"]: each["features_off"] for each in ready["instances"]}
        for server, (case, (_, faults, expected, reason)) in zip(router.decode, CASES.items(), strict=True):
            shown = {each["feature"]: each["expected"] for each in listed[server.url]}
            assert shown == dict.fromkeys(faults, False) | dict.fromkeys(expected, True), case
            assert all(reason in each["reason"] for each in listed[server.url]), case
            assert await read_gauge(router, server, "false") == faults, case
            assert await read_gauge(router, server, "true") == expected, case
            assert any(server.url in warning for warning in ready["warnings"]) == bool(faults), case


async def test_unidentified_weights_affect_clients_unlike_other_missing_features():
    unidentified = FeatureOff("weight_identity", "set weight_version")
    async with vllm_cluster(prefill=[{}], decode=[{"off": [UNFIT, unidentified]}]) as router:
        await router.until(lambda body: len(body["warnings"]) >= 2)
        warnings = (await router.http.post("/admin/api/GetCluster", json={})).json()["warnings"]
        [felt] = [each["message"] for each in warnings if each.get("affectsClients")]
        assert felt.endswith("without weight_identity, because set weight_version")


async def test_disabled_features_are_refreshed_at_once_when_an_engine_restarts_with_other_settings(monkeypatch):
    monkeypatch.setattr(features, "_POLL_SECONDS", 3600)
    monkeypatch.setattr(features, "_FAULT_POLL_SECONDS", 3600)
    async with vllm_cluster(prefill=[{}], decode=[RUST]) as router:
        [server] = router.decode
        await router.until(lambda body: "Rust" in str(body["warnings"]))
        vars(server).update(off=[UNFIT], announced="resume", owner="vllm")
        await router.until(lambda body: body["warnings"] == [f"{server.url} runs without moves_with_kv, because {UNFIT.reason}"])
        server.status = 503
        await router.until(lambda body: not body["warnings"])
        vars(server).update(off=[NO_KEY], status=200)
        await router.until(lambda body: NO_KEY.reason in str(body["instances"]))
        assert await read_gauge(router, server, "false") == set()


async def test_disabled_feature_warning_clears_soon_after_the_feature_works_again(monkeypatch):
    monkeypatch.setattr(features, "_POLL_SECONDS", 3600)
    async with vllm_cluster(prefill=[{}], decode=[{"off": [UNFIT]}]) as router:
        await router.until(lambda body: body["warnings"])
        router.decode[0].off = []
        await router.until(lambda body: not body["warnings"])
        assert await read_gauge(router, router.decode[0], "false") == set()


async def test_warning_about_vllms_rust_frontend_clears_after_a_successful_handoff():
    async with vllm_cluster(prefill=[RUST] * 2, decode=[RUST] * 2) as router:
        await router.until(lambda body: "4 instances run without" in str(body["warnings"]))
        assert (await router.ask()).is_success
        ready = await router.until(lambda body: not body["warnings"])
        assert all("Rust" in each["features_off"][0]["reason"] for each in ready["instances"])


async def test_router_with_kv_audits_enabled_warns_if_an_engine_lacks_the_key_for_them(monkeypatch):
    monkeypatch.setenv("KVFERRY_AUDIT_KEY", "a key that the engine lacks")
    async with vllm_cluster(prefill=[{}], decode=[{"off": [NO_KEY]}], audit_rate=0.01) as router:
        await router.until(lambda body: body["warnings"])
        assert await read_gauge(router, router.decode[0], "false") == {"audits"}


async def test_request_is_retried_elsewhere_if_its_engine_hangs_during_shutdown():
    stuck = {"hold": asyncio.Event(), "announced": "samples"}
    async with vllm_cluster(prefill=[{}], decode=[stuck, {"announced": "samples"}], stall_timeout=3.0) as router:
        await router.until(lambda body: body["whole"])
        asking = asyncio.create_task(router.ask())
        await eventually(lambda: router.decode[0].asked, "the request has arrived")
        router.decode[0].announced = "samples, leaving"
        assert (await asking).json()["text"] == vllm.ANSWER
        await router.until(lambda body: "shutting down" in str(body["instances"]))
