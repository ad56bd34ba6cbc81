"""A router learns which features real SGLang instances run without."""

import pytest

from tests.sglang.servers import wait_until


def read_features(router):
    """Return each instance's entries by feature, by its URL, once all instances have some."""

    def list_instances():
        return router.get("/ready").json()["instances"]

    wait_until(lambda: all(each["features_off"] for each in list_instances()), "all instances have been polled")
    return {each["name"]: {off["feature"]: off for off in each["features_off"]} for each in list_instances()}


@pytest.mark.sglang_ci
def test_all_features_except_kv_audits_are_reported_as_enabled_by_default(fleet):
    found = read_features(fleet.router)
    for instance in (fleet.prefill, fleet.decode):
        assert {name: off["expected"] for name, off in found[instance.url].items()} == {"audits": True}
    assert "its transfer backend is not kvferry" in fleet.single.get("/v1/kvferry/features").text


def test_failover_is_reported_as_unavailable_for_an_instance_that_runs_sglangs_rust_server(fleet, servers):
    rust = servers.start_instance("rust", "decode", SGLANG_RUST_SERVER="1").wait()
    router = servers.start_router("by-url", "--engine=sglang", f"--prefill={fleet.prefill.url}", f"--decode={rust.url}").wait()
    failover = read_features(router)[rust.url]["failover"]
    assert "SGLANG_RUST_SERVER" in failover["reason"]
    assert not failover["expected"]
