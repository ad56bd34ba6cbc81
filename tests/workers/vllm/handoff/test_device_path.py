"""Which of an engine's options rule out direct paths, and what ``device_path`` then does."""

from types import SimpleNamespace

import pytest

from kvferry.errors import ConfigError
from kvferry.types import DevicePath
from kvferry.workers.vllm.compat.caches import CacheGroup
from kvferry.workers.vllm.groups import Group
from kvferry.workers.vllm.handoff.device_path import find_direct_obstacle, resolve_device_path
from kvferry.workers.vllm.settings import settings_of
from kvferry.workers.vllm.topology import Topology

FULL = CacheGroup(Group(16), {}, 8)
WINDOW = CacheGroup(Group(16, window=32), {}, 8)
OBSTACLES = {
    "--enable-sleep-mode": {"sleeps": True},
    "reshard": {"reshard": True},
    "context parallelism": {"topology": Topology(tp_size=2, dcp_size=2)},
    "pipeline parallelism": {"topology": Topology(pp_size=2), "groups": (FULL, WINDOW)},
    "HiSparse": {"groups": (CacheGroup(Group(16), {}, 8, is_on_host=True),), "reshard": True},
    "store_dir": {"store_dir": "/run/store"},
    "NixlConnector": {"sibling": "NixlConnector"},
}


def resolve(*, topology=None, groups=(FULL,), sleeps=False, sibling=None, **extra):
    engine = SimpleNamespace(model_config=SimpleNamespace(enable_sleep_mode=sleeps))
    settings = settings_of(extra)
    return resolve_device_path(settings, find_direct_obstacle(engine, topology or Topology(), groups, settings, sibling))


def test_handoffs_default_to_host_staging_without_turning_the_gpudirect_setting_off(caplog):
    settings = resolve(gpudirect=True, sleeps=True)
    assert (settings.device_path, settings.gpudirect, caplog.messages) == (DevicePath.STAGED, True, [])


@pytest.mark.parametrize("value", ["nvlink", True, 1, ["nixl"]])
def test_invalid_device_path_setting_is_refused(value):
    with pytest.raises(ConfigError, match="device_path"):
        resolve(device_path=value)


@pytest.mark.parametrize("options", [{"topology": Topology(tp_size=8, pp_size=2)}, {"groups": (FULL, WINDOW)}])
@pytest.mark.parametrize("path", DevicePath)
def test_configured_gpu_transfer_method_is_kept_with_model_parallelism_or_a_hybrid_kv_cache(caplog, path, options):
    assert resolve(device_path=path.value, **options).device_path is path
    assert not caplog.messages


@pytest.mark.parametrize("name", OBSTACLES)
def test_option_incompatible_with_gpu_to_gpu_transfer_is_an_error_unless_device_path_is_auto(caplog, name):
    for path in ("rdma", "nixl"):
        with pytest.raises(ConfigError, match=f'(?s)"{path}".*{name}'):
            resolve(device_path=path, **OBSTACLES[name])
    settings = resolve(device_path="auto", gpudirect=True, **OBSTACLES[name])
    assert (settings.device_path, settings.gpudirect) == (DevicePath.STAGED, True)
    [warning] = [each.message for each in caplog.records if each.levelname == "WARNING"]
    assert name in warning


@pytest.mark.parametrize("path", ["auto", "rdma", "nixl"])
def test_gpudirect_setting_is_ignored_if_device_path_is_auto_rdma_or_nixl(caplog, path):
    settings = resolve(device_path=path, gpudirect=True)
    assert settings.is_direct
    assert not settings.gpudirect
    assert '"gpudirect" is ignored' in caplog.text
