"""How ``up``, ``demo`` and ``bench vllm`` use a host's GPUs."""

import json
from pathlib import Path

import pytest

from kvferry.bench.vllm.config import BenchVllmConfig, VllmSetup
from kvferry.bench.vllm.setups import build_processes
from kvferry.common.options import parse
from kvferry.config import UpCommandConfig
from kvferry.errors import ConfigError
from kvferry.launch import sglang_cluster, vllm_cluster
from kvferry.launch.gpus import place_on_gpus

GPUS = ["4", "5", "6", "7", "GPU-a", "GPU-b"]


@pytest.fixture(autouse=True)
def _pretend_engines_are_installed(monkeypatch):
    for module in (vllm_cluster, sglang_cluster):
        monkeypatch.setattr(module, "find_spec", lambda _: True)


def list_servers(specs):
    """Return each server's GPUs and flags."""
    return [
        (dict(spec.environment).get("CUDA_VISIBLE_DEVICES"), dict(each.partition("=")[::2] for each in spec.arguments))
        for spec in specs
        if spec.module != "kvferry.cli"
    ]


def bench(setup, gpus, *flags):
    config = parse(BenchVllmConfig, flags, {}, prog="test")
    return list_servers(build_processes(setup, config, Path("/run/k"), Path("/models/m"), 9000, gpus))


@pytest.mark.parametrize("setup", [VllmSetup.NIXL, VllmSetup.KVFERRY, VllmSetup.MOONCAKE])
def test_benchmarked_deployments_get_the_same_gpus_and_the_defaults_of_vllm(setup):
    servers = bench(setup, GPUS, "--prefill-tp-size=4", "--decode-tp-size=2")
    assert [(gpus, flags["--tensor-parallel-size"]) for gpus, flags in servers] == [("4,5,6,7", "4"), ("GPU-a,GPU-b", "2")]
    for _, flags in servers:
        assert not flags.keys() & {"--dtype", "--kv-cache-memory-bytes", "--gpu-memory-utilization"}
        assert not any(text in flags["--kv-transfer-config"] for text in ("kv_buffer_device", "tcp"))


def test_launch_options_are_unchanged_on_a_host_without_gpus():
    (gpus, flags), _ = bench(VllmSetup.NIXL, [])
    assert (gpus, flags["--dtype"], json.loads(flags["--kv-transfer-config"])["kv_buffer_device"]) == (None, "float32", "cpu")


def test_gpu_defaults_do_not_override_explicit_options_that_equal_the_cpu_defaults():
    [(gpus, flags)] = bench(VllmSetup.SINGLE, GPUS, "--dtype=float32", "--pool-bytes=1GiB", "--vllm-args=-tp 2 -pp=2")
    assert (gpus, flags["--dtype"], flags["--kv-cache-memory-bytes"]) == ("4,5,6,7", "float32", str(1 << 30))


def test_servers_share_gpus_if_the_host_has_too_few_but_a_tp_size_above_the_gpu_count_is_refused():
    servers = bench(VllmSetup.NIXL, GPUS[:2], "--prefill=2")
    assert [(gpus, flags.get("--gpu-memory-utilization")) for gpus, flags in servers] == [
        ("4", "0.40"),
        ("5", None),
        ("4", "0.40"),
    ]
    with pytest.raises(ConfigError, match="needs 4 GPUs, and this host has 2"):
        bench(VllmSetup.KVFERRY, GPUS[:2], "--decode-tp-size=4")


def test_up_assigns_each_sglang_server_its_own_gpus_by_tp_size(tmp_path):
    (tmp_path / "config.json").write_text('{"num_attention_heads": 2, "hidden_size": 8, "num_hidden_layers": 1}')
    config = parse(UpCommandConfig, ["--engine=sglang", "--prefill-tp-size=2"], {}, prog="test")
    servers = list_servers(place_on_gpus(sglang_cluster.build_sglang_processes(config, tmp_path, tmp_path, 9000), config, GPUS))
    assert [(gpus, "--max-total-tokens" in flags) for gpus, flags in servers] == [("4,5", False), ("6", False)]


@pytest.mark.parametrize(
    ("setup", "gpus", "variable", "expected"),
    [
        (VllmSetup.KVFERRY, GPUS, "", "staged"),
        (VllmSetup.KVFERRY, GPUS, "Auto", "auto"),
        (VllmSetup.KVFERRY, [], "", None),
        (VllmSetup.KVFERRY_NIXL, GPUS, "", "nixl"),
        (VllmSetup.NIXL, GPUS, "", None),
    ],
)
def test_vllm_on_gpus_stages_unless_a_path_is_named(setup, gpus, variable, expected, monkeypatch):
    monkeypatch.setenv("KVFERRY_DEVICE_PATH", variable)
    connectors = [json.loads(flags["--kv-transfer-config"]) for _, flags in bench(setup, gpus)]
    assert [each.get("kv_connector_extra_config", {}).get("device_path") for each in connectors] == [expected] * 2


def test_sglang_on_gpus_stages_and_keeps_nixl_off_the_network(tmp_path, monkeypatch):
    (tmp_path / "config.json").write_text('{"num_attention_heads": 2, "hidden_size": 8, "num_hidden_layers": 1}')
    monkeypatch.delenv("UCX_NET_DEVICES", raising=False)
    config = parse(UpCommandConfig, ["--engine=sglang"], {}, prog="test")
    specs = sglang_cluster.build_sglang_processes(config, tmp_path, tmp_path, 9000)
    server = place_on_gpus(specs, config, GPUS)[-1]
    assert {("KVFERRY_DEVICE_PATH", "staged"), ("UCX_NET_DEVICES", "lo")} <= set(server.environment)
    monkeypatch.setenv("KVFERRY_DEVICE_PATH", "nvlink")
    with pytest.raises(ConfigError, match="invalid KVFERRY_DEVICE_PATH 'nvlink'"):
        place_on_gpus(specs, config, GPUS)
