"""Compares what the connector expects of vLLM with what the installed release has."""

import json
import os
import subprocess

import pytest

from kvferry.workers.vllm.compat.caches import KINDS
from tests.vllm.conftest import IS_OFFICIAL, PYTHON
from tests.vllm.engines import ENVIRONMENT

pytestmark = [pytest.mark.slow, pytest.mark.vllm_ci, pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

# vLLM refuses connectors for encoder-decoder models, and encoder-only layers keep no KV. The others are never instantiated.
NEVER_TRANSFERRED = {"CrossAttentionManager", "CrossAttentionSpec", "EncoderOnlyAttentionSpec"}
ABSTRACT = {"AttentionSpec", "UniformTypeKVCacheSpecs", "_HiSparseAuxiliaryManager"}

SCRIPT = """
import json, logging, sys
from argparse import Namespace
from unittest.mock import patch
from vllm.config import AuxOutputConfig, kv_transfer
from vllm.v1 import kv_cache_interface
from vllm.v1.core.single_type_kv_cache_manager import SingleTypeKVCacheManager
from vllm.v1.worker.gpu_worker import Worker
from kvferry.errors import ConfigError
from kvferry.workers.engine_check import find_missing
from kvferry.workers.vllm.compat import check
from kvferry.workers.vllm_plugin import register

def list_subclasses(base):
    return [name for each in base.__subclasses__() for name in (each.__name__, *list_subclasses(each))]

has_managers = hasattr(kv_cache_interface, "ManagerConfig")
found = {
    "kinds": list_subclasses(SingleTypeKVCacheManager if has_managers else kv_cache_interface.KVCacheSpec),
    "missing": [need.name for need in find_missing([*check._API, *check._SCHEDULER, *check._WORKER, *check._WEIGHTS])],
    "warnings": [],
}
found["loses experts"] = [
    check.loses_routed_experts(Namespace(aux_output_config=AuxOutputConfig(enable_return_routed_experts=flag), model_config=None))
    for flag in (False, True)
]
logging.getLogger("kvferry").addHandler(handler := logging.Handler())
handler.emit = lambda record: found["warnings"].append(record.getMessage())
with patch.object(check, "version", return_value="0.99.0"):
    import kvferry.workers.vllm.connector
    check.check_scheduler()
    check.check_worker(object.__new__(Worker))
    for base in Worker.__mro__:
        if "finish_weight_update" in vars(base):
            del base.finish_weight_update
    try:
        check.check_worker(object.__new__(Worker))
    except ConfigError as error:
        found["error"] = str(error)
if hasattr(kv_transfer, "KVCacheAccess"):
    extras = [{}, {"gpudirect": True}, {"device_path": "rdma", "gpudirect": True}]
    extras += [{"device_path": path} for path in ("nixl", "auto")]
    settings = [{"kv_connector_extra_config": extra} for extra in extras]
    configs = [kv_transfer.KVTransferConfig(kv_connector="KvferryConnector", kv_role="kv_both", **each) for each in settings]
    register()
    found["access"] = [[flag.name for flag in config.kv_cache_access()] for config in configs]
with open(sys.argv[1], "w") as file:
    json.dump(found, file)
"""


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    path = tmp_path_factory.mktemp("compat") / "found.json"
    subprocess.run([PYTHON, "-c", SCRIPT, path], env=os.environ | ENVIRONMENT, check=True)
    return json.loads(path.read_text())


def test_every_cache_kind_has_a_policy(found):
    """If this fails, add the new kind to ``compat/caches.py``, and a model that has it to ``gpu_layers.py``."""
    assert len(found["kinds"]) > 8
    assert set(found["kinds"]) - NEVER_TRANSFERRED - ABSTRACT - KINDS.keys() == set()


def test_the_installed_release_has_all_that_is_used(found):
    assert found["missing"] == []


def test_a_newer_release_runs_with_one_warning(found):
    [warning] = found["warnings"]
    assert "not 0.99.0" in warning


def test_gpudirect_and_direct_paths_ask_for_a_cache_that_can_be_registered(found):
    if "access" not in found:
        pytest.skip("this vLLM has no extensible cache")
    assert found["access"] == [[], ["REGISTERS", "LEGACY_IPC"], ["REGISTERS"], *[["REGISTERS", "EXPORTS_FABRIC"]] * 2]


def test_routed_experts_rule_out_external_kv_only_on_old_releases(found):
    assert found["loses experts"] == [False, not IS_OFFICIAL]


def test_a_missing_weight_hook_is_named(found):
    assert "vLLM 0.99.0" in found["error"]
    assert "Worker.finish_weight_update (to notice weight updates)" in found["error"]
