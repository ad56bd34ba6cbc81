"""``kvferry status`` against a real router."""

import asyncio
import json

import pytest

from kvferry.cli import admin_client, main
from kvferry.cli.blocks.tables import new_console
from kvferry.cli.fleet_status.snapshot import Health, Snapshot
from kvferry.cli.fleet_status.tables import print_snapshot
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.control.fleet import Fleet
from tests.fakes.cluster import eventually, serving
from tests.fakes.vllm import REQUEST, free_port, vllm_cluster

KEY_MARKERS = ("#key=", r"\#key\=", "#key%3D", "%23key=", "#KEY=", "key=", "/key=")


async def run_status(router, *flags):
    return await asyncio.to_thread(main, ["status", f"--router={router.http.base_url}", *flags])


async def test_status_shows_instances_traffic_and_errors(capsys):
    async with vllm_cluster([{}], [{}, {}]) as router:
        for _ in range(3):
            assert (await router.http.post("/v1/completions", json=REQUEST | {"stream": True})).is_success
        await router.http.post("/v1/completions", json=REQUEST | {"model": "absent"})
        assert await run_status(router) == 0
        text = capsys.readouterr().out
        assert await run_status(router, "--json") == 0
        fields = json.loads(capsys.readouterr().out)
    rows = [line.split() for line in text.splitlines()]
    assert text.startswith("Healthy: 3 of 3 instances ready, 0 requests running")
    assert [router.decode[1].url, REQUEST["model"], "vllm", "decode", "ready", "0"] in rows
    assert [REQUEST["model"], "3", "0", "0"] in rows
    assert any(row[:2] == ["1", "404"] for row in rows)
    assert "TTFT: median" in text
    assert fields["status"] == "healthy"
    assert len(fields["instances"]) == 3


async def test_status_waits_only_once_for_a_frozen_sidecar(monkeypatch):
    all_waiting = asyncio.Barrier(3)

    async def select_late(fleet, *args, select=Fleet.select):
        await asyncio.wait_for(all_waiting.wait(), 30)
        return await select(fleet, *args)

    async with vllm_cluster([{}], [{}]) as router:
        monkeypatch.setattr(Fleet, "select", select_late)
        assert await run_status(router) == 0


async def test_status_needs_only_a_viewer_key(tmp_path, monkeypatch, capsys):
    keys = tmp_path / "keys.toml"
    keys.write_text('keys = [{ name = "viewer", role = "viewer", key = "secret-viewer" }]')
    async with vllm_cluster([{}], [{}], api_keys_file=keys) as router:
        assert await run_status(router) != 0
        assert "key" in capsys.readouterr().err
        monkeypatch.setenv("KVFERRY_ADMIN_KEY", "secret-viewer")
        assert await run_status(router) == 0


async def test_status_takes_the_links_of_the_dashboard(tmp_path, monkeypatch):
    keys = tmp_path / "keys.toml"
    keys.write_text('keys = [{ name = "viewer", role = "viewer", key = "secret+viewer/=" }]')
    async with vllm_cluster([{}], [{}], api_keys_file=keys) as router:
        flag = f"--router={router.http.base_url}/admin"
        monkeypatch.setenv("KVFERRY_ADMIN_KEY", "of-another-fleet")
        for marker in KEY_MARKERS:
            assert await run_status(router, f"{flag}{marker}secret+viewer%2F=") == 0
        assert await run_status(router, f"{flag}/#/requests?model=m") != 0
        monkeypatch.setenv("KVFERRY_ADMIN_KEY", "secret+viewer/=")
        assert await run_status(router, f"{flag}/#/requests?model=m") == 0


@pytest.mark.parametrize("command", [["status"], ["verify"], ["links"], ["blocks"], ["drain", "a"]])
@pytest.mark.parametrize("start", ["--router=http://", "--router=htp://", "--router="])
def test_errors_do_not_quote_the_key_in_a_link(command, start, capsys):
    for marker in (*KEY_MARKERS, "#", "#kye=", "?key="):
        assert main([*command, f"{start}127.0.0.1:{free_port()}/admin{marker}secret-0123456789"]) != 0
    printed = "".join(capsys.readouterr())
    assert "127.0.0.1" in printed
    assert "secret" not in printed


async def test_status_names_the_missing_role_of_a_fleet_whose_instances_are_ready(capsys):
    async with vllm_cluster([{}], [{}]) as fleet, serving([], wait_ready=False, prefill=(fleet.prefill[0].url,)) as router:
        records = router.router.cluster.registry.records
        await eventually(lambda: any(each.is_ready for each in records.values()), "the instance is ready")
        assert await run_status(router) == 1
    text = capsys.readouterr().out
    assert text.startswith("Not serving: 1 of 1 instance ready")
    [problem] = [line for line in text.splitlines() if line.startswith("- ")]
    assert "has no decode instance, so its requests cannot be served" in problem


async def test_status_says_what_an_empty_fleet_lacks(capsys):
    async with serving([], wait_ready=False) as router:
        assert await run_status(router) == 1
    assert "Requests cannot be served: no instance is registered: start an engine" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("status", "cause"), [(502, "cannot reach the router"), (403, "denies access"), (405, "redirects"), (404, "not a compatible")]
)
def test_status_explains_the_error_page_of_a_proxy(status, cause, monkeypatch, capsys):
    monkeypatch.setattr(admin_client, "get", lambda *_: (status, b"<html></html>"))
    assert main(["status", "--router=http://router.example"]) != 0
    message = capsys.readouterr().err
    assert f"HTTP status {status}" in message
    assert cause in message


def test_status_names_an_instance_that_is_still_loading(capsys):
    instances = [pb.Instance(name="d", state="ready"), pb.Instance(name="p", state="no_engine")]
    print_snapshot(new_console(), Snapshot(pb.GetClusterResponse(), instances, pb.GetTimeSeriesResponse()))
    assert capsys.readouterr().out.endswith("Needs attention\n- p is not ready yet\n")


@pytest.mark.parametrize(
    ("cluster", "state", "expected"),
    [
        ({}, "ready", Health.NOT_SERVING),
        ({"whole": True}, "ready", Health.OBSERVING),
        ({"whole": True, "serving": True}, "ready", Health.HEALTHY),
        ({"ready": True}, "ready", Health.DEGRADED),
        ({"serving": True}, "no_engine", Health.DEGRADED),
        ({"whole": True}, "gone", Health.DEGRADED),
        ({"whole": True, "ready": True, "warnings": [{"severity": "error"}]}, "ready", Health.HEALTHY),
        ({"whole": True, "warnings": [{"severity": "warning", "affects_clients": True}]}, "ready", Health.DEGRADED),
        ({"whole": True, "warnings": [{"severity": "error", "affects_clients": True}]}, "ready", Health.FAILING),
    ],
)
def test_health_is_what_clients_get(cluster, state, expected):
    assert Snapshot(pb.GetClusterResponse(**cluster), [pb.Instance(state=state)], pb.GetTimeSeriesResponse()).health is expected


def test_instances_without_the_same_features_share_a_row(capsys):
    off = [{"feature": "idle_waits", "expected": True}, {"feature": "audits"}]
    instances = [pb.Instance(name=f"a{number}", features_off=off) for number in range(5)]
    instances.append(pb.Instance(name="b", features_off=off[:1]))
    instances.append(pb.Instance(name="complete"))
    print_snapshot(new_console(), Snapshot(pb.GetClusterResponse(), instances, pb.GetTimeSeriesResponse()))
    table = capsys.readouterr().out.split("\n\n")[2]
    rows = [" ".join(line.split()) for line in table.splitlines()]
    assert rows == ["instances features off", "a0, a1, a2 and 2 more audits, idle_waits", "b idle_waits"]


def test_large_fleet_shows_its_faulty_instance_first_and_as_plain_text(capsys):
    instances = [pb.Instance(name=f"a{number}", state="ready", role="both", duty="decode") for number in range(99)]
    instances.append(pb.Instance(name="z[red]\x1b[2J\u202e", state="unreachable"))
    print_snapshot(new_console(), Snapshot(pb.GetClusterResponse(ready=True), instances, pb.GetTimeSeriesResponse()))
    lines = capsys.readouterr().out.splitlines()
    assert lines[3].startswith("z[red]")
    assert lines[3].isprintable()
    assert "both, now decode" in lines[4]
    assert "--json lists 80 more." in lines


@pytest.mark.parametrize(
    ("ratios", "advice"),
    [
        ((0.795, 0.8, 0.8, 0.8, 0.8), "16 GiB would have done as well."),
        ((0.2, 0.4, 0.8, 0.805, 0.805), "Half as much would have held 40%, and more would add nothing."),
        ((0.2, 0.4, 0.8, 0.9, 0.905), "128 GiB would have held 90%."),
    ],
)
def test_status_says_what_each_tier_has_saved_and_how_large_the_stores_should_be(ratios, advice, capsys):
    savings = pb.GetSavingsResponse(num_prompt_tokens=10_000, store_bytes=64 << 30)
    savings.saved.add(name="engine", num_tokens=5000, seconds=420)
    savings.saved.add(name="memory", num_tokens=0, seconds=0)
    savings.saved.add(name="disk", num_tokens=1000)
    for factor, ratio in zip((0.25, 0.5, 1, 2, 4), ratios, strict=True):
        savings.predictions.add(size_factor=factor, hit_ratio=ratio)
    print_snapshot(new_console(), Snapshot(pb.GetClusterResponse(), [], pb.GetTimeSeriesResponse(), savings))
    text = " ".join(capsys.readouterr().out.split())
    assert "Caches have held 60% of 10,000 prompt tokens" in text
    assert "engine 5,000 50% 7 min disk 1,000 10% not timed yet" in text
    assert f"The stores' 64 GiB of memory have held 80% of the recent lookups. {advice}" in text


def test_status_shows_the_recent_hit_ratio_of_each_tier(capsys):
    recent = pb.RecentHits(seconds=590, num_prompt_tokens=200, saved_tokens={"disk": 150})
    savings = pb.GetSavingsResponse(num_prompt_tokens=10_000, recent=recent)
    savings.saved.add(name="engine", num_tokens=5000, seconds=420)
    savings.saved.add(name="disk", num_tokens=1000, seconds=60)
    print_snapshot(new_console(), Snapshot(pb.GetClusterResponse(), [], pb.GetTimeSeriesResponse(), savings))
    text = " ".join(capsys.readouterr().out.split())
    assert "hit ratio, last 10 min engine 5,000 50% 7 min 0% disk 1,000 10% 1 min 75%" in text
