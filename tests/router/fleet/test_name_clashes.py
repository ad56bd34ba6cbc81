"""Two live sidecars with one name both serve and are reported. A restart is no such clash."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvferry.router.fleet.name_clashes import NameClashes
from kvferry.types import NodeAddress
from tests.fakes.discovery import route


def make_node(incarnation):
    return SimpleNamespace(address=NodeAddress("gpu", incarnation), sidecar="", control="10.0.0.7:7100")


def test_lasting_clash_is_logged_once_and_shown_until_it_ends():
    clashes = NameClashes()
    logged = []
    for now in range(60):
        logged += clashes.update([make_node("a")], now)
    assert logged == clashes.warnings
    assert "10.0.0.7:7100 serves requests" in logged[0]
    clashes.update([], 60)
    assert clashes.warnings == []


def test_sidecar_that_restarts_in_a_loop_is_no_clash():
    clashes = NameClashes()
    for now in range(60):
        assert clashes.update([make_node(str(now // 5))], now) == []


@pytest.mark.slow
async def test_instances_whose_sidecars_have_one_name_both_serve(fleet, monkeypatch):
    monkeypatch.setattr("kvferry.router.fleet.name_clashes._MAX_OVERLAP_SECONDS", 0.0)
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.05)
    await fleet.add("d", "p")
    await fleet.cluster.directory.withdraw(fleet.nodes["p"].address)
    await fleet.announce("p", address=replace(fleet.nodes["p"].address, node="d"))
    await fleet.until(lambda body: body["whole"] and "several sidecars are named d" in str(body["warnings"]))
    await route(fleet, count=1)
    assert (fleet.servers["p"].computed, fleet.servers["d"].fetched) == (1, 1)
    series = [line.rpartition(" ")[0] for line in (await fleet.http.get("/metrics")).text.splitlines() if line[0] != "#"]
    assert len(series) == len(set(series))

    await fleet.cluster.directory.withdraw(fleet.nodes["d"].address)
    await fleet.until(lambda body: not body["warnings"] and len(body["instances"]) == 1)
