"""The retention hints that reach vLLM's ``Request`` without a router."""

import math
from types import SimpleNamespace

import pytest

from kvferry.workers.vllm.compat.hints import read_retention_seconds


def read(params=None, **fields):
    return read_retention_seconds(SimpleNamespace(kv_transfer_params=params, **fields))


def build_action(kind="cpu.retain", version="1.0", lease_id="a", **payload):
    return SimpleNamespace(action_type=kind, action_version=version, payload={"lease_id": lease_id, **payload})


def build_hints(*actions, version="0.1"):
    return SimpleNamespace(protocol_version=version, actions=list(actions))


def test_an_explicit_retention_time_replaces_the_session_default():
    assert [read(), read(session_id="s")] == [0, 300]
    assert [read({"retention_seconds": each}, session_id="s") for each in (0, 1.5, 900)] == [0, 1.5, 900]


def test_retain_and_release_hints_set_the_retention_time():
    assert read(kv_hints=build_hints(build_action())) == 300
    assert read({"retention_seconds": 5}, kv_hints=build_hints(build_action(ttl_s=60), build_action(ttl_s=7))) == 60
    assert read(session_id="s", kv_hints=build_hints(build_action(ttl_s=60), build_action("cpu.release"))) == 0
    assert read(kv_hints=build_hints(build_action(ttl_s=60), build_action("cpu.release", lease_id="b"))) == 60
    assert read(kv_hints=build_hints(build_action(version="2"), build_action("kv.fetch"), build_action(lease_id=[]))) == 0
    assert read(kv_hints=build_hints(build_action(), version="9")) == 0


@pytest.mark.parametrize("value", ["60", True, -1, -(10**400), math.nan, [1], {"a": 1}])
def test_malformed_retention_hints_are_ignored(value):
    assert read({"retention_seconds": value}, kv_hints=build_hints(build_action(ttl_s=value))) == 0
    assert read(value, kv_hints=value) == read(kv_hints=build_hints(value)) == 0


@pytest.mark.parametrize("value", [10**400, math.inf])
def test_huge_retention_times_are_capped(value):
    assert read({"retention_seconds": value}) == read(kv_hints=build_hints(build_action(ttl_s=value))) == 365 * 86400
