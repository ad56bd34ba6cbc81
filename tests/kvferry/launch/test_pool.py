"""``kvferry up --instances``: one pool of vLLM or SGLang instances of role ``both``."""

from pathlib import Path

import pytest

from kvferry.cli import up
from kvferry.common.options import parse
from kvferry.config import DaemonConfig, UpCommandConfig
from kvferry.errors import ConfigError
from kvferry.launch import sglang_cluster, vllm_cluster
from kvferry.launch.gpus import place_on_gpus
from kvferry.types import Role


def test_every_instance_of_a_pool_has_both_roles_a_store_and_its_own_gpus(monkeypatch):
    monkeypatch.setattr(vllm_cluster, "find_spec", lambda _: True)
    flags = ["--engine=vllm", "--instances=3", "--store-bytes=1GiB", "--disk-dir=/d", "--vllm-args=--tensor-parallel-size 2"]
    config = parse(UpCommandConfig, flags, {}, prog="up")
    config.check_pool()
    _, *specs = vllm_cluster.vllm_processes(config, Path("/run/k"), Path("/models/m"), 9000)
    sidecars = [parse(DaemonConfig, spec.arguments[1:], {}, prog="daemon") for spec in specs[::2]]
    assert [(each.node, each.role, each.store_bytes, each.disk_dir) for each in sidecars] == [
        (f"both-{number}", Role.BOTH, 1 << 30, Path(f"/d/store-{number}")) for number in range(3)
    ]
    servers = place_on_gpus(specs, config, list("012345"))[1::2]
    assert [dict(each.environment)["CUDA_VISIBLE_DEVICES"] for each in servers] == ["0,1", "2,3", "4,5"]


def test_sglang_pool_has_plain_servers_with_a_store_and_no_staging_memory(monkeypatch, tmp_path):
    monkeypatch.setattr(sglang_cluster, "find_spec", lambda _: True)
    (tmp_path / "config.json").write_text('{"num_attention_heads": 2, "hidden_size": 8, "num_hidden_layers": 1}')
    flags = ["--engine=sglang", "--instances=2", "--store-bytes=1GiB", "--sglang-args=--tensor-parallel-size 2"]
    config = parse(UpCommandConfig, flags, {}, prog="up")
    config.check_pool()
    _, *specs = sglang_cluster.build_sglang_processes(config, Path("/run/k"), tmp_path, 9000)
    sidecars = [parse(DaemonConfig, spec.arguments[1:], {}, prog="daemon") for spec in specs[::2]]
    assert [(each.role, each.store_bytes, each.pool_bytes) for each in sidecars] == [(Role.BOTH, 1 << 30, 2 << 20)] * 2
    servers = place_on_gpus(specs, config, list("0123"))[1::2]
    assert [dict(each.environment)["CUDA_VISIBLE_DEVICES"] for each in servers] == ["0,1", "2,3"]
    for server in servers:
        assert "--enable-hierarchical-cache" in server.arguments
        assert not any(each.startswith("--disaggregation") for each in server.arguments)


@pytest.mark.parametrize(
    ("flag", "message"),
    [
        ("--engine=reference", "requires --engine vllm or sglang"),
        ("--prefill=1", "combined with --prefill:"),
        ("--decode=2", "combined with --decode:"),
        ("--prefill-tp-size=2", "combined with --prefill-tp-size.*--vllm-args"),
        ("--decode-tp-size=2", "combined with --decode-tp-size.*--vllm-args"),
        ("--decode-store-bytes=auto", "combined with --decode-store-bytes.*--store-bytes"),
    ],
)
def test_pool_refuses_options_of_fixed_roles(flag, message):
    config = parse(UpCommandConfig, ["--engine=vllm", "--instances=2", flag], {}, prog="up")
    with pytest.raises(ConfigError, match=message):
        up.run(config)
