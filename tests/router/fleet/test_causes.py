"""The router's messages name the cause: a missing URL, a flag that differs, or an engine that is still loading."""

import logging
from dataclasses import replace

import pytest

from kvferry.node import EngineInfo, HandoffFormat
from tests.fakes.cluster import eventually
from tests.fakes.discovery import change_worker
from tests.fakes.vllm import free_port


async def announce_engine(fleet, name, url):
    info = await fleet.start_node(name)
    await fleet.announce(name, worker=None, engine=EngineInfo("vllm", url, 1, replace(info.worker, model="m")))


async def read_mismatch(fleet):
    await fleet.until(lambda body: body["incompatible"])
    return (await fleet.http.get("/ready")).json()["why"]


async def read_state(fleet, name):
    body = (await fleet.http.post("/admin/api/ListInstances", json={})).json()
    return next((each["state"], each["cause"]) for each in body["instances"] if each["name"] == name)


async def list_warnings(fleet):
    body = (await fleet.http.post("/admin/api/GetCluster", json={})).json()
    return [each["message"] for each in body["warnings"] if not each["isSecurity"]]


@pytest.mark.parametrize("others", [(), ("p",)])
async def test_error_and_readiness_name_the_sidecar_that_has_no_url(fleet, others):
    await fleet.add(*others)
    await announce_engine(fleet, "d", "")
    for response in (await fleet.ask(), await fleet.http.get("/ready")):
        assert response.status_code == 503
        assert "the sidecar d announces no URL for its engine, so set its engine_url" in response.text


async def test_error_names_the_sidecar_that_announces_no_engine(fleet):
    await fleet.start_node("d")
    await fleet.announce("d", worker=None)
    assert "the engine of d is still loading, or its sidecar has neither --role" in (await fleet.ask()).text


async def test_drafter_is_named_even_if_the_engines_announce_no_settings(fleet):
    await fleet.add("p", "d")
    await change_worker(fleet, "d", layout=replace(fleet.nodes["d"].engine.worker.layout, layers=3))
    assert "draft model" in await read_mismatch(fleet)


@pytest.mark.parametrize("fits", [True, False])
async def test_prefill_instance_without_a_drafter_is_compared_with_the_target_models_format(fleet, fits):
    await fleet.add("p", "d")
    worker = fleet.nodes["d"].engine.worker
    target = HandoffFormat(worker.layout if fits else replace(worker.layout, head_dim=999), worker.fingerprint)
    drafting = {"layout": replace(worker.layout, layers=3), "kv_settings": ("--speculative-algorithm=EAGLE drafter",)}
    await change_worker(fleet, "p", kv_settings=("--speculative-algorithm=no draft model",))
    await change_worker(fleet, "d", **drafting)
    assert "--speculative-algorithm" in await read_mismatch(fleet)
    await change_worker(fleet, "d", target_format=target)
    await fleet.until(lambda body: "--speculative-algorithm" not in str(body["incompatible"]))
    if fits:
        assert (await fleet.ask()).json()["kvferry"]["prefill"] == "p"
    else:
        assert "head_dim" in await read_mismatch(fleet)


@pytest.mark.parametrize("symptom", ["layers", "dtype", "revision", None])
async def test_flags_that_differ_explain_only_a_mismatch_that_they_can_cause(fleet, symptom):
    await fleet.add("p", "d")
    worker = fleet.nodes["d"].engine.worker
    changes = {
        "layers": {"layout": replace(worker.layout, layers=3)},
        "dtype": {"fingerprint": replace(worker.fingerprint, dtype="float32, cache groups 0123")},
        "revision": {"fingerprint": replace(worker.fingerprint, revision="other")},
    }
    await change_worker(fleet, "p", kv_settings=("--speculative-config=no draft model", "--hf-overrides=none"))
    await change_worker(fleet, "d", kv_settings=("--speculative-config=mtp drafter",), **changes.get(symptom, {}))
    if symptom is None:
        assert (await fleet.ask()).json()["kvferry"]["prefill"] == "p"
        return
    why = await read_mismatch(fleet)
    assert ("incompatible: --speculative-config: no draft model here, mtp drafter there" in why) == (symptom != "revision")
    assert "--hf-overrides" not in why


async def test_loading_engine_causes_warnings_only_once_it_is_overdue(fleet, caplog, monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._MIN_LOGGED_GAP_SECONDS", 0)
    caplog.set_level(logging.INFO)
    await fleet.add("p")
    url = f"http://127.0.0.1:{free_port()}"
    await announce_engine(fleet, "d", url)
    await fleet.until(lambda body: any(each["error"] for each in body["instances"]))
    await eventually(lambda: "no ready decode instance" in caplog.text, "the gap is noticed")
    assert [each.message for each in caplog.records if each.levelno > logging.INFO and "did not run" not in each.message] == []
    assert await list_warnings(fleet) == []
    assert await read_state(fleet, "d") == ("not_ready", f"it is not listening at {url} yet")

    loading = fleet.cluster.router.cluster.loading
    update = loading.update
    monkeypatch.setattr(loading, "update", lambda now: update(now + 1800))
    await eventually(lambda: "has never responded" in caplog.text, "the instance is overdue")
    assert not loading.names
    loading.note_ready(fleet.cluster.router.cluster.registry.records[url].instance)
    assert (await read_state(fleet, "d"))[1].startswith("the instance failed")


async def test_engine_that_was_ready_does_not_count_as_loading(fleet):
    await fleet.add("p", "d")
    await fleet.announce("d", engine=None)
    await fleet.start_node("d2")
    await fleet.announce("d2", worker=None)
    assert fleet.cluster.router.cluster.loading.names == {"d2"}
