"""Compares the adapter's declarations with the installed SGLang. It runs in SGLang's environment, and takes a model's path."""

import os
import pickle
import sys
from importlib import import_module
from types import FunctionType, SimpleNamespace
from unittest import TestCase, mock

from kvferry.errors import ConfigError
from kvferry.workers.engine_check import Need, find_missing
from kvferry.workers.features.declarations import list_needs
from kvferry.workers.features.journal import find_journal
from kvferry.workers.sglang import plugin
from kvferry.workers.sglang.checks.places import Place
from kvferry.workers.sglang.features import ADAPTER, get_features
from tests.support.engine_names.losses import list_unnoticed
from tests.support.entry_points import check_entry_points

CONTEXTS = {
    Place.ANY_USE: "FeatureSet",
    Place.BACKEND: "FeatureSet",
    Place.OTHER_BACKEND: "FeatureSet",
    Place.STORE: "FeatureSet",
    Place.TOKENIZER: "ApiServer",
    Place.HTTP_SERVER: "ApiServer",
    Place.SCHEDULER: "Rank",
    Place.DECODE: "Rank",
    Place.PLAIN: "Rank",
    Place.HICACHE_PREFILL: "Rank",
}


def list_patched():
    """Return the names of the functions and methods in SGLang's modules whose code is kvferry's."""
    patched = set()
    for module in [module for name, module in sys.modules.items() if name.startswith("sglang.")]:
        classes = [each for each in vars(module).values() if issubclass(type(each), type)]
        for owner in (module, *classes):
            functions = {name: each for name, each in vars(owner).items() if type(each) is FunctionType}
            patched.update(name for name, each in functions.items() if each.__globals__.get("__name__", "").startswith("kvferry"))
    return patched


def configure(*flags):
    from sglang.srt.server_args import prepare_server_args

    server_args = prepare_server_args([f"--model-path={sys.argv[1]}", "--device=cpu", "--attention-backend=torch_native", *flags])
    server_args.resolve_once()
    return server_args


def check_unconfigured():
    from sglang.srt.plugins.hook_registry import HookRegistry

    configure()
    configure("--disaggregation-mode=prefill", "--disaggregation-transfer-backend=mooncake")
    hooked = [target.rpartition(".")[2] for target in HookRegistry._hooks]
    assert sorted(hooked) == ["get_weight_update_handlers", "resolve_once"], hooked
    assert not list_patched(), list_patched()
    assert find_journal() is None


def check_rust_server():
    """SGLang looks the backend up while it resolves the arguments, so this must be the first configuration with kvferry."""
    from sglang.srt.arg_groups.model_override_base import resolving_view

    os.environ["KVFERRY_FEATURES"] = "core"
    os.environ["SGLANG_RUST_SERVER"] = "1"
    server_args = configure("--disaggregation-mode=prefill", "--disaggregation-transfer-backend=kvferry", "--port=1234")
    del os.environ["SGLANG_RUST_SERVER"]
    assert resolving_view(server_args).disaggregation_bootstrap_port == 1234


def check_foreign_variables():
    from sglang.srt.environ import envs

    for backend, pool, expected in (
        ("kvferry", "INTRA_NODE_NVLINK", (False, None)),
        ("kvferry", "True", (False, "True")),
        ("mooncake", "INTRA_NODE_NVLINK", (True, "INTRA_NODE_NVLINK")),
    ):
        with mock.patch.dict(os.environ, SGLANG_DISAGG_STAGING_BUFFER="1", SGLANG_MOONCAKE_CUSTOM_MEM_POOL=pool):
            configure("--disaggregation-mode=decode", f"--disaggregation-transfer-backend={backend}")
            assert (envs.SGLANG_DISAGG_STAGING_BUFFER.get(), envs.SGLANG_MOONCAKE_CUSTOM_MEM_POOL.get()) == expected


def check_dflash():
    from sglang.srt.speculative import dflash_draft_ring, domino_corrector

    def explain(backend):
        sides = {"disaggregation_mode": "decode", "disaggregation_transfer_backend": backend}
        return dflash_draft_ring.draft_kv_ring_unsupported_reason(None, draft_backend="torch_native", **sides)

    plugin._prepare(SimpleNamespace(disaggregation_transfer_backend="kvferry", speculative_algorithm="DFLASH"))
    domino_corrector.check_corrector_pd_transfer(disaggregation_mode="decode", transfer_backend="kvferry")
    assert "SGLANG_ENABLE_DFLASH_DRAFT_KV_RING=1" in explain("kvferry")
    with mock.patch.dict(os.environ, SGLANG_ENABLE_DFLASH_DRAFT_KV_RING="1"):
        assert explain("kvferry") == explain("mooncake") != explain("mori")


def check_core_alone():
    os.environ["KVFERRY_FEATURES"] = "core"
    configure("--disaggregation-mode=prefill", "--disaggregation-transfer-backend=kvferry")
    assert list_patched() == {"__init__", "_init_kv_manager", "_missing_", "get_kv_class"}, list_patched()


def check_ray_actors():
    for backend, num_loads in (("mooncake", 0), ("kvferry", 2)):
        sent = pickle.dumps(
            configure("--use-ray", "--disaggregation-mode=decode", f"--disaggregation-transfer-backend={backend}")
        )
        with mock.patch("sglang.srt.plugins.load_plugins") as load_plugins:
            pickle.loads(pickle.dumps(pickle.loads(sent)))  # noqa: S301
        assert load_plugins.call_count == num_loads


def check_unequal_ranks():
    from kvferry.workers.sglang.startup import scheduler

    rank = SimpleNamespace(features=get_features(), queue=SimpleNamespace(scheduler=None))
    with (
        mock.patch.multiple(scheduler, gather=lambda _, own: [own, own | {"audits"}], gather_stages=lambda own: [own]),
        TestCase().assertRaisesRegex(ConfigError, "only some have audits"),  # noqa: PT027 - This environment lacks pytest.
    ):
        scheduler.require_equal_features(rank)


def check_names():
    needs = list_needs(ADAPTER.core)
    for feature in ADAPTER.features:
        needs += (*feature.needs, *list_needs(feature.parts))
    missing = find_missing({Need(need.name, "") for need in needs if "._kvferry_" not in need.name})
    assert not missing, [need.name for need in missing]
    unnoticed = list_unnoticed(ADAPTER)
    assert not unnoticed, unnoticed


if __name__ == "__main__":
    import_module("tests.sglang.support.imports")
    check_names()
    check_unconfigured()
    check_rust_server()
    check_core_alone()
    check_foreign_variables()
    check_dflash()
    check_ray_actors()
    check_unequal_ranks()
    check_entry_points(ADAPTER, CONTEXTS)
