"""Other connectors and cache managers are recognized by what they do, whatever their names."""

from types import SimpleNamespace

import pytest

from kvferry.errors import ConfigError
from kvferry.workers.vllm.compat.caches import read_cache_groups
from kvferry.workers.vllm.compat.runtime import find_handoff_sibling
from kvferry.workers.vllm.compat.siblings import hands_off

ROLE = "do_remote_prefill"


class Declaring:
    _cache_hit_source = SimpleNamespace(name="P2P")


class Responding:
    def request_finished(self, request, blocks):
        return True, {"do_remote_prefill": True, "peer": "host"}


class Inheriting(Responding):
    pass


class Planner:
    @staticmethod
    def find_peer(params):
        return params[ROLE] and params["remote_engine_id"]


class Delegating:
    def __init__(self):
        self.planner = Planner()


class NixlCache:
    def get_num_new_matched_tokens(self, request, num_computed):
        return 0 if request.kv_transfer_params.get("do_remote_prefill") else 16


class RemoteCache:
    def __init__(self, settings):
        self.host = settings["remote_host"]


@pytest.mark.parametrize("connector", [Declaring, Responding, Inheriting, Delegating])
def test_connector_that_transfers_kv_from_prefill_to_decode_is_recognized(connector):
    assert hands_off(connector)


@pytest.mark.parametrize("connector", [NixlCache, RemoteCache])
def test_connector_that_only_caches_kv_is_not_taken_for_a_handoff_connector(connector):
    assert not hands_off(connector)


def test_other_handoff_connector_is_found_inside_a_nested_multi_connector():
    nested = {"connectors": [{"kv_connector": "MooncakePullConnector"}]}
    children = [{"kv_connector": "KvferryConnector"}, {"kv_connector": "MultiConnector", "kv_connector_extra_config": nested}]
    assert find_handoff_sibling(SimpleNamespace(kv_connector_extra_config={"connectors": children})) == "MooncakePullConnector"


def read_group(name, base, **members):
    manager = type(name, (type(base, (), {"get_num_skipped_tokens": None}),), members)
    group = SimpleNamespace(
        manager_config=SimpleNamespace(manager_cls=manager, params=SimpleNamespace(sliding_window=40, extra_retained_tokens=0)),
        kv_cache_specs={},
        block_size=16,
        enable_kv_transfer=True,
        prefix_cacheable=True,
        prefix_replay_tokens=0,
        host_resident=False,
        dcp_sharded=False,
    )
    return read_cache_groups(SimpleNamespace(kv_cache_groups=[group], num_blocks=8))[0].blocks


@pytest.mark.parametrize(("base", "window"), [("FullAttentionManager", None), ("SlidingWindowManager", 40)])
def test_subclass_of_a_known_kv_cache_manager_is_treated_like_its_base(base, window):
    assert read_group("RenamedManager", base, cache_blocks=None).window == window


def test_unknown_kv_cache_manager_that_overrides_block_freeing_is_named_and_refused():
    with pytest.raises(ConfigError, match="StridedManager"):
        read_group("StridedManager", "FullAttentionManager", remove_skipped_blocks=None)
