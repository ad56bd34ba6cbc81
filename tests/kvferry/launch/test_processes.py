"""What ``kvferry up`` runs: the arguments it hands out are read back as the configuration it meant."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvferry.common.options import parse
from kvferry.config import DaemonConfig, PathPolicy, RouterConfig, UpCommandConfig, UpConfig, WorkerConfig
from kvferry.errors import ConfigError
from kvferry.launch.cluster import processes
from kvferry.launch.vllm_cluster import vllm_processes
from kvferry.types import Role


def test_up_plans_a_router_and_a_sidecar_and_worker_for_each_instance() -> None:
    config = UpConfig(prefill=2, decode=1, path=PathPolicy.TCP, pool_bytes=1 << 20, prefill_block_tokens=32, chunk_tokens=64)
    specs = processes(config, Path("/run/k"), Path("/models/m"), 9000)
    assert [spec.name for spec in specs] == [
        "router",
        "prefill-0-daemon",
        "prefill-0-worker",
        "prefill-1-daemon",
        "prefill-1-worker",
        "decode-0-daemon",
        "decode-0-worker",
    ]
    router = parse(RouterConfig, specs[0].arguments[1:], {}, prog="p")
    assert (router.port, router.directory, router.directory_listen) == (9000, "embedded", "unix:/run/k/directory.sock")
    daemon = parse(DaemonConfig, specs[1].arguments[1:], {}, prog="p")
    assert (daemon.path, daemon.store_bytes, daemon.directory) == (PathPolicy.TCP, 1 << 20, router.directory_listen)
    assert daemon.pool_bytes == daemon.store_bytes // 4
    prefill = parse(WorkerConfig, specs[2].arguments[1:], {}, prog="p")
    decode = parse(WorkerConfig, specs[6].arguments[1:], {}, prog="p")
    assert (prefill.role, prefill.block_tokens, prefill.chunk_tokens) == (Role.PREFILL, 32, 64)
    assert (decode.role, decode.block_tokens, decode.model) == (Role.DECODE, 16, "/models/m")
    assert prefill.socket_dir == daemon.socket_dir
    assert decode.socket_dir != daemon.socket_dir
    assert all("--die-with-parent=true" in spec.arguments for spec in specs)


def test_chunk_tokens_applies_only_to_prefill_workers() -> None:
    """On the others they would limit how many answers are generated at once."""
    specs = processes(UpConfig(chunk_tokens=8), Path("/run/k"), Path("/models/m"), 9000)
    chunked = [spec.name for spec in specs if "--chunk-tokens=8" in spec.arguments]
    assert chunked == ["prefill-0-worker"]


def test_up_points_the_router_at_the_vllm_instances_that_it_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    config = UpConfig(prefill=2, decode=1, pool_bytes=1 << 20, context=512)
    monkeypatch.setattr("kvferry.launch.vllm_cluster.find_spec", lambda name: None)
    with pytest.raises(ConfigError, match=r"docs/start/vllm\.md"):
        vllm_processes(config, Path("/run/k"), Path("/models/m"), 9000)
    monkeypatch.setattr("kvferry.launch.vllm_cluster.find_spec", lambda name: name)
    specs = vllm_processes(config, Path("/run/k"), Path("/models/m"), 9000)
    places = ("prefill-0", "prefill-1", "decode-0")
    assert [spec.name for spec in specs] == ["router", *(f"{place}-{kind}" for place in places for kind in ("daemon", "vllm"))]
    router = parse(RouterConfig, specs[0].arguments[1:], {}, prog="p")
    servers = [spec.arguments for spec in specs[2::2]]
    ports = [next(argument[7:] for argument in arguments if argument.startswith("--port=")) for arguments in servers]
    sidecars = [parse(DaemonConfig, spec.arguments[1:], {}, prog="p") for spec in specs[1::2]]
    assert [sidecar.engine_url for sidecar in sidecars] == [f"http://127.0.0.1:{port}" for port in ports]
    assert [sidecar.role.value for sidecar in sidecars] == ["prefill", "prefill", "decode"]
    assert {sidecar.directory for sidecar in sidecars} == {router.directory_listen}
    assert {"/models/m", "--kv-cache-memory-bytes=1048576", "--max-model-len=512"} < set(servers[0])
    assert '"/run/k/decode-0"' in servers[2][-1]


def test_vllm_instances_get_a_kv_store_only_if_store_bytes_is_set(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvferry.launch.vllm_cluster.find_spec", lambda name: name)
    config = UpConfig(prefill=2, disk_dir=Path("/d"), object_url="s3://b")
    with pytest.raises(ConfigError, match=r"cannot use --disk-dir, --object-url:.*--store-bytes"):
        vllm_processes(config, Path("/run/k"), Path("/models/m"), 9000)
    flags = ["--engine=vllm", "--prefill=2", "--disk-dir=/d", "--store-bytes=1GiB", "--prefill-tp-size=2", "--vllm-args=-a 'b c'"]
    config = parse(UpCommandConfig, flags, {}, prog="p")
    specs = {spec.name: spec.arguments for spec in vllm_processes(config, Path("/run/k"), Path("/models/m"), 9000)}
    sidecars = [parse(DaemonConfig, specs[f"{name}-daemon"][1:], {}, prog="p") for name in ("prefill-1", "decode-0")]
    assert [(sidecar.store_bytes, sidecar.disk_dir) for sidecar in sidecars] == [(1 << 30, Path("/d/store-1")), (0, None)]
    assert specs["prefill-1-vllm"][-3:] == ("--tensor-parallel-size=2", "-a", "b c")
