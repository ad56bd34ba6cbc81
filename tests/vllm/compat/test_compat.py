"""Compares what the connector expects of vLLM with what the installed release has."""

import json
import os
import subprocess

import pytest

from kvferry.workers.vllm.compat.caches import KINDS
from tests.vllm.support.engines import ENVIRONMENT, preload_vllm
from tests.vllm.support.installed import IS_OFFICIAL, PYTHON

pytestmark = [pytest.mark.slow, pytest.mark.vllm_ci, pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

# vLLM refuses connectors for encoder-decoder models, and encoder-only layers keep no KV. The others are never instantiated.
NEVER_TRANSFERRED = {"CrossAttentionManager", "CrossAttentionSpec", "EncoderOnlyAttentionSpec"}
ABSTRACT = {"AttentionSpec", "UniformTypeKVCacheSpecs", "_HiSparseAuxiliaryManager"}

_NO_CACHE_STATE = "The connector keeps no state that it would have to update here."
_NO_RANGES = "MultiConnector then gives a whole load to one child. A hand-off's digest covers the whole prompt."
UNUSED_HOOKS = {
    "get_block_ids_with_load_errors": "No step reads a load's blocks before it has ended, so failures are reported by request.",
    "bind_kv_cache_manager": "Its default passes the block pool to bind_gpu_block_pool.",
    "clear_connector_metadata": _NO_CACHE_STATE,
    "finish_forward": _NO_CACHE_STATE,
    "get_finished": "get_transfer_results replaces it.",
    "get_finished_count": "Every rank reports every transfer, which is the default.",
    "get_kv_connector_kv_cache_events": "The store's events reach the scheduler in the ranks' reports.",
    "get_loadable_window_group_ids": _NO_RANGES,
    "get_loaded_kv_cache_group_ids_for_prefix": "Its default calls get_loaded_kv_cache_group_ids.",
    "get_mem_pool_context": "vLLM's own allocation works, and kv_cache_access adjusts it for direct paths.",
    "has_connector_metadata": "vLLM calls it to learn of its own state.",
    "has_pending_block_frees": "A held block can wait for a peer, and running requests must not wait that long.",
    "load_range_alignment": _NO_RANGES,
    "may_load_async": "The default covers hand-offs. A hit in the store is not known yet, and a wrong guess delays other loads.",
    "on_kv_cache_ready": "register_kv_caches already gets the cache at its final size.",
    "only_restores_canonical_kv": "A hand-off can end in a partial block, and resharding assembles blocks.",
    "register_finished_partial_tail": "The store has only whole blocks.",
    "request_finished": "request_finished_all_groups replaces it.",
    "requests_sliding_window_replay": "Windows are handed off and stored, so they need not be recomputed.",
    "requires_kv_delivery": "The default is true for every role that offers KV.",
    "requires_piecewise_for_cudagraph": "The hooks for single layers matter only for a cache in host memory.",
    "reset_capture_state": _NO_CACHE_STATE,
    "role": "The base class sets it.",
    "set_host_xfer_buffer_ops": "The connector has its own copier.",
    "supports_load_range": _NO_RANGES,
    "supports_lookahead_block_hashes": "The default is true, and the store's keys cover the same lookahead.",
    "supports_sleep_mode": "The default is true.",
    "update_state_after_alloc_for_range": _NO_RANGES,
}

SCRIPT = """
import json, logging, sys
from argparse import Namespace
from dataclasses import replace
from unittest.mock import patch
from vllm.config import AuxOutputConfig, kv_transfer
from vllm.v1 import kv_cache_interface
from vllm.v1.core.single_type_kv_cache_manager import SingleTypeKVCacheManager
from vllm.v1.worker.gpu_worker import Worker
from kvferry.workers.engine_check import find_missing
from kvferry.workers.features import feature_set
from kvferry.workers.features.declarations import FeatureUnavailableError, list_needs
from kvferry.workers.vllm.features import ADAPTER
from kvferry.workers.vllm.compat import check
from kvferry.workers.vllm.compat.names import Place
from kvferry.workers.vllm_plugin import register
from tests.support.engine_names import losses

def list_subclasses(base):
    return [name for each in base.__subclasses__() for name in (each.__name__, *list_subclasses(each))]

parts = [*ADAPTER.core, *(part for feature in ADAPTER.features for part in feature.parts)]
in_some_releases = (Place.V1_RUNNER, Place.CASCADE, Place.CHECKSUMS, Place.REMAPPING)
needs = list_needs(part for part in parts if part.place not in in_some_releases)
needs += [need for feature in ADAPTER.features for need in feature.needs]
has_managers = hasattr(kv_cache_interface, "ManagerConfig")
found = {
    "kinds": list_subclasses(SingleTypeKVCacheManager if has_managers else kv_cache_interface.KVCacheSpec),
    "missing": [need.name for need in find_missing(needs, feature_set.find_version("vllm"))],
    "unnoticed": losses.list_unnoticed(ADAPTER),
    "warnings": [],
}
found["loses experts"] = [
    check.loses_routed_experts(Namespace(aux_output_config=AuxOutputConfig(enable_return_routed_experts=flag), model_config=None))
    for flag in (False, True)
]
logging.getLogger("kvferry").setLevel(logging.WARNING)  # A preloaded library has raised the root level.
logging.getLogger("kvferry").addHandler(handler := logging.Handler())
handler.emit = lambda record: found["warnings"].append(record.getMessage())
with patch.object(check, "CORE", replace(check.CORE, tested=("0.30",))):
    import kvferry.workers.vllm.connector
    check.check_scheduler()
    check.check_worker()
assert check.is_gpu_worker(object.__new__(Worker))
del Worker.finish_weight_update
try:
    feature_set.FeatureSet(ADAPTER).require("weight_updates", Place.GPU_WORKER)
except FeatureUnavailableError as error:
    found["error"] = str(error)
connector = kvferry.workers.vllm.connector.KvferryConnector
hooks = {name for base in connector.__bases__ for name in dir(base) if not name.startswith("_")}
found["inherited"], found["implemented"] = sorted(hooks - vars(connector).keys()), sorted(hooks & vars(connector).keys())
if hasattr(kv_transfer, "KVCacheAccess"):
    extras = [{}, {"gpudirect": True}, {"device_path": "rdma", "gpudirect": True}]
    extras += [{"device_path": path} for path in ("nixl", "auto")]
    settings = [{"kv_connector_extra_config": extra} for extra in extras]
    configs = [kv_transfer.KVTransferConfig(kv_connector="KvferryConnector", kv_role="kv_both", **each) for each in settings]
    register()
    found["access"] = [[flag.name for flag in config.kv_cache_access()] for config in configs]

from vllm.config.quantization import resolve_quantization_config
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.workers.vllm.identity.fingerprint import build_fingerprint
from tests.fakes.vllm_config import attention_layer, engine_config

layout, found["quantizations"] = Layout(layers=1, tensors=2, heads=1, head_dim=8, dtype=DType.FLOAT16, block_tokens=16), []
for options in (None, {"ignore": ["model.layers.0.self_attn.qkv_proj"]}, {"linear": "fp8_per_block"}):
    config = resolve_quantization_config("fp8_per_tensor", options)
    assert " at 0x" not in repr(config), "its digest would differ between processes"
    engine = engine_config(quantization="fp8_per_tensor", quantization_config=config)
    fingerprint = build_fingerprint(Fingerprint("m", "r", "float16"), engine, layout, [attention_layer()])
    found["quantizations"].append(fingerprint.quantization)

from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from kvferry.workers.vllm.compat.runtime import find_handoff_sibling

found["siblings"] = {
    name: bool(find_handoff_sibling(Namespace(kv_connector_extra_config={"connectors": [{"kv_connector": name}]})))
    for name in KVConnectorFactory._registry
}

from tests.support.entry_points import check_entry_points

contexts = {
    Place.API_SERVER: "ServerContext",
    Place.CACHE_LAYOUT: "VllmConfig",
    Place.SCHEDULER: "SchedulerContext",
    Place.WORKER: "WorkerContext",
}
check_entry_points(ADAPTER, contexts)
with open(sys.argv[1], "w") as file:
    json.dump(found, file)
"""


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    path = tmp_path_factory.mktemp("compat") / "found.json"
    subprocess.run([preload_vllm(PYTHON), "-c", SCRIPT, path], env=os.environ | ENVIRONMENT, check=True)
    return json.loads(path.read_text())


def test_connector_classifies_every_kv_cache_kind_of_the_installed_vllm(found):
    """If this fails, add the new kind to ``compat/caches.py``, and a model that has it to ``gpu_layers.py``."""
    assert len(found["kinds"]) > 8
    assert set(found["kinds"]) - NEVER_TRANSFERRED - ABSTRACT - KINDS.keys() == set()


def test_every_vllm_connector_hook_is_implemented_or_listed_as_unused(found):
    """If this fails, implement the new hook. MultiConnector offers many features only if all its children do."""
    assert len(found["implemented"]) > 20
    assert set(found["inherited"]) - UNUSED_HOOKS.keys() == set()
    assert UNUSED_HOOKS.keys().isdisjoint(found["implemented"])


def test_only_vllms_prefill_decode_connectors_are_detected_as_doing_their_own_handoffs(found):
    expected = {"NixlConnector", "NixlPullConnector", "NixlPushConnector", "MoRIIOConnector", "MooncakeConnector"}
    expected |= {"MooncakePullConnector"} & found["siblings"].keys()
    assert {name for name, hands_off in found["siblings"].items() if hands_off} == expected


def test_installed_vllm_has_every_api_that_the_connector_uses(found):
    assert found["missing"] == []


def test_newer_vllm_version_runs_with_one_warning(found):
    [warning] = found["warnings"]
    assert "tested with vLLM 0.30, not" in warning


def test_connector_asks_vllm_for_registrable_kv_memory_if_transfers_access_the_gpu_directly(found):
    if "access" not in found:
        pytest.skip("this vLLM has no extensible cache")
    assert found["access"] == [[], ["REGISTERS", "LEGACY_IPC"], ["REGISTERS"], *[["REGISTERS", "EXPORTS_FABRIC"]] * 2]


def test_returning_moe_expert_ids_conflicts_with_loading_external_kv_only_on_old_vllm_versions(found):
    assert found["loses experts"] == [False, not IS_OFFICIAL]


def test_missing_vllm_weight_update_hook_is_named_in_the_error(found):
    assert "Worker.finish_weight_update" in found["error"]


def test_removing_any_required_name_refuses_the_engine_or_turns_its_feature_off(found):
    assert found["unnoticed"] == []


def test_online_quantization_config_enters_fingerprint(found):
    assert found["quantizations"][0] == "fp8_per_tensor", "a scheme without options keeps its released keys"
    assert len(set(found["quantizations"])) == 3
