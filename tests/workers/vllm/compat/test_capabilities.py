"""Other connectors and cache managers are recognized by what they declare or inherit."""

from types import SimpleNamespace

import pytest

from kvferry.errors import ConfigError
from kvferry.workers.vllm.compat.caches import read_cache_groups
from kvferry.workers.vllm.compat.runtime import find_handoff_sibling
from kvferry.workers.vllm.compat.siblings import hands_off


class Declaring:
    _cache_hit_source = SimpleNamespace(name="P2P")


class NixlConnector:
    """As in vLLM 0.31, it declares nothing."""


class Inheriting(NixlConnector):
    pass


class NixlCache:
    _cache_hit_source = SimpleNamespace(name="HOST")


@pytest.mark.parametrize(("connector", "expected"), [(Declaring, True), (Inheriting, True), (NixlCache, False), (object, False)])
def test_only_a_connector_that_transfers_kv_from_prefill_to_decode_is_recognized(connector, expected):
    assert hands_off(connector) == expected


def test_setting_names_the_connector_that_hands_off():
    def find(chosen):
        ours = {"kv_connector": "KvferryConnector", "kv_connector_extra_config": {"handoff_connector": chosen}}
        children = [{"kv_connector": "NixlConnector"}, {"kv_connector": "Custom"}, ours]
        return find_handoff_sibling(SimpleNamespace(kv_connector_extra_config={"connectors": children}))

    assert [find(chosen) for chosen in ("", "Custom", "KvferryConnector")] == ["NixlConnector", "Custom", None]
    with pytest.raises(ConfigError, match="NixlConnector, Custom, KvferryConnector"):
        find("Costum")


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
