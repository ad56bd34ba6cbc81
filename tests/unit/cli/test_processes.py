"""What ``kvferry up`` runs: the arguments it hands out are read back as the configuration it meant."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvferry.config import DaemonConfig, PathPolicy, RouterConfig, UpConfig, WorkerConfig
from kvferry.errors import ConfigError
from kvferry.launch.cluster import processes
from kvferry.launch.vllm_cluster import Stores, vllm_processes
from kvferry.options import parse
from kvferry.types import Role


def test_a_router_and_a_daemon_and_worker_for_each_place() -> None:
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
    assert (daemon.path, daemon.pool_bytes, daemon.directory) == (PathPolicy.TCP, 1 << 20, router.directory_listen)
    prefill = parse(WorkerConfig, specs[2].arguments[1:], {}, prog="p")
    decode = parse(WorkerConfig, specs[6].arguments[1:], {}, prog="p")
    assert (prefill.role, prefill.block_tokens, prefill.chunk_tokens) == (Role.PREFILL, 32, 64)
    assert (decode.role, decode.block_tokens, decode.model) == (Role.DECODE, 16, "/models/m")
    assert prefill.socket_dir == daemon.socket_dir
    assert decode.socket_dir != daemon.socket_dir
    assert all("--die-with-parent=true" in spec.arguments for spec in specs)


def test_chunks_are_a_matter_of_who_computes_prompts() -> None:
    """On the others they would limit how many answers are generated at once."""
    specs = processes(UpConfig(chunk_tokens=8), Path("/run/k"), Path("/models/m"), 9000)
    chunked = [spec.name for spec in specs if "--chunk-tokens=8" in spec.arguments]
    assert chunked == ["prefill-0-worker"]


def test_a_router_over_the_vllms_it_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    config = UpConfig(prefill=2, decode=1, pool_bytes=1 << 20, context=512)
    monkeypatch.setattr("kvferry.launch.vllm_cluster.find_spec", lambda name: None)
    with pytest.raises(ConfigError, match=r"docs/vllm\.md"):
        vllm_processes(config, Path("/run/k"), Path("/models/m"), 9000)
    monkeypatch.setattr("kvferry.launch.vllm_cluster.find_spec", lambda name: name)
    specs = vllm_processes(config, Path("/run/k"), Path("/models/m"), 9000)
    places = ("prefill-0", "prefill-1", "decode-0")
    assert [spec.name for spec in specs] == ["router", *(f"{place}-{kind}" for place in places for kind in ("daemon", "vllm"))]
    router = parse(RouterConfig, specs[0].arguments[1:], {}, prog="p")
    servers = [spec.arguments for spec in specs[2::2]]
    ports = [next(argument[7:] for argument in arguments if argument.startswith("--port=")) for arguments in servers]
    assert [*router.prefill, *router.decode] == [f"http://127.0.0.1:{port}" for port in ports]
    assert len(router.prefill) == 2
    assert {"/models/m", "--kv-cache-memory-bytes=1048576", "--max-model-len=512"} < set(servers[0])
    assert '"/run/k/decode-0"' in servers[2][-1]


def test_vllms_of_up_have_stores_only_if_they_are_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvferry.launch.vllm_cluster.find_spec", lambda name: name)
    config = UpConfig(prefill=2, disk_dir=Path("/d"), object_url="s3://b")
    with pytest.raises(ConfigError, match=r"cannot use --disk-dir, --object-url:.*--store-bytes"):
        vllm_processes(config, Path("/run/k"), Path("/models/m"), 9000)
    specs = {
        spec.name: spec.arguments
        for spec in vllm_processes(config, Path("/run/k"), Path("/models/m"), 9000, Stores(1 << 30, 9001))
    }
    directory = parse(RouterConfig, specs["directory"][1:], {}, prog="p")
    daemons = {
        name: parse(DaemonConfig, specs[f"{name}-daemon"][1:], {}, prog="p") for name in ("prefill-1", "decode-0", "store-1")
    }
    assert [daemon.disk_dir for daemon in daemons.values()] == [None, None, Path("/d/store-1")]
    assert (daemons["store-1"].pool_bytes, daemons["store-1"].object_url) == (1 << 30, "s3://b")
    assert {daemon.directory for daemon in daemons.values()} == {directory.directory_listen}
    assert directory.port == 9001
    assert '"store_dir": "/run/k/store-1"' in specs["prefill-1-vllm"][-1]
    assert "store_dir" not in specs["decode-0-vllm"][-1], "what it answers is not kept"
