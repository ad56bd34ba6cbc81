"""Builds the processes of ``kvferry up --engine vllm``: a router, sidecars and vLLM instances on this host."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path

from kvferry.config import RouterConfig, UpConfig
from kvferry.errors import ConfigError
from kvferry.launch.cluster import ROUTER_STOP_SECONDS, ProcessSpec, daemon_of, directory_of, free_port
from kvferry.options import to_arguments
from kvferry.types import Role
from kvferry.workers.hub import name_of

__all__ = ["HOST", "Stores", "directory_router", "require_vllm", "router_over", "vllm_processes", "vllm_server"]

HOST = "127.0.0.1"


@dataclass(frozen=True, slots=True)
class Stores:
    """The size of each KV store in bytes, and the HTTP port of the router that hosts their directory."""

    nbytes: int
    port: int


def vllm_processes(
    config: UpConfig, run_dir: Path, model_dir: Path, port: int, stores: Stores | None = None
) -> list[ProcessSpec]:
    """Return a router, and a sidecar and vLLM for each instance. With ``stores``, each prefill instance also gets a KV store.

    Raises:
        ConfigError: vLLM is not installed, or a store option is set without a store.
    """
    require_vllm("--engine vllm")
    of_stores = {"--disk-dir": config.disk_dir, "--object-url": config.object_url, "--quota": config.quota}
    if stores is None and any(of_stores.values()):
        raise ConfigError(
            f"--engine vllm cannot use {', '.join(flag for flag, value in of_stores.items() if value)}",
            why="these options configure the KV store, which is disabled",
            hint="Enable it with `kvferry up --store-bytes SIZE`.",
        )
    ports = {role: [free_port(HOST, 0) for _ in range(count)] for role, count in _num_instances(config)}
    specs = [router_over(config, port, ports[Role.PREFILL], ports[Role.DECODE])]
    if stores is not None:
        specs.append(directory_router(config, stores.port, run_dir))
    handing_over = replace(config, disk_dir=None, object_url="", quota=())
    for role, of_role in ports.items():
        for number, own in enumerate(of_role):
            node, extra = f"{role.value}-{number}", {}
            specs.append(daemon_of(handing_over, node, role, run_dir))
            if stores is not None and role.prefills:
                store = f"store-{number}"
                specs.append(daemon_of(replace(config, pool_bytes=stores.nbytes), store, role, run_dir))
                extra = {"store_dir": str(run_dir / store)}
            connector = _connector(socket_dir=str(run_dir / node), **extra)
            specs.append(vllm_server(config, f"{node}-vllm", model_dir, own, connector))
    return specs


def require_vllm(who: str) -> None:
    """Raise ConfigError if vLLM is not installed. ``who`` is the command or flag that needs it."""
    if find_spec("vllm") is None:
        raise ConfigError(f"{who} needs vLLM", hint="Install kvferry into vLLM's environment: see docs/vllm.md.")


def router_over(config: UpConfig, port: int, prefill: Sequence[int], decode: Sequence[int]) -> ProcessSpec:
    """Return a router on ``port`` in front of the vLLM instances on the ``prefill`` and ``decode`` ports."""
    router = RouterConfig(
        host=config.host,
        port=port,
        prefill=_urls(prefill),
        decode=_urls(decode),
        request_timeout=config.request_timeout,
        stop_seconds=ROUTER_STOP_SECONDS,
        log_level=config.log_level,
        die_with_parent=True,
    )
    return ProcessSpec("router", ("router", *to_arguments(router)))


def directory_router(config: UpConfig, port: int, run_dir: Path) -> ProcessSpec:
    """Return a router without instances, which hosts the sidecars' directory and shows it at /admin."""
    router = RouterConfig(
        host=config.host,
        port=port,
        directory_listen=directory_of(run_dir),
        stop_seconds=ROUTER_STOP_SECONDS,
        log_level=config.log_level,
        die_with_parent=True,
    )
    return ProcessSpec("directory", ("router", *to_arguments(router)))


def vllm_server(
    config: UpConfig,
    name: str,
    model_dir: Path,
    port: int,
    connector: Mapping[str, object] | None,
    module: str = "kvferry.cli.vllm_server",
    **environment: str,
) -> ProcessSpec:
    """Return a ``vllm serve`` process. ``connector`` is its ``--kv-transfer-config``, or None for aggregated serving."""
    names = dict.fromkeys((name_of(model_dir), config.model))
    # On CPUs, vLLM's default would pin every instance on this host to the same cores.
    environment.setdefault("VLLM_CPU_OMP_THREADS_BIND", os.environ.get("VLLM_CPU_OMP_THREADS_BIND", "nobind"))
    arguments = (
        *(str(model_dir), "--served-model-name", *names, f"--dtype={config.dtype}"),
        *(f"--host={HOST}", f"--port={port}", f"--kv-cache-memory-bytes={config.pool_bytes}"),
        *((f"--max-model-len={config.context}",) if config.context else ()),
        *((f"--kv-transfer-config={json.dumps(connector)}",) if connector else ()),
    )
    return ProcessSpec(name, arguments, module, tuple(environment.items()))


def _connector(**extra: str) -> dict[str, object]:
    return {
        "kv_connector": "KvferryConnector",
        "kv_connector_module_path": "kvferry.workers.vllm.connector",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": extra,
    }


def _num_instances(config: UpConfig) -> Sequence[tuple[Role, int]]:
    return (Role.PREFILL, config.prefill), (Role.DECODE, config.decode)


def _urls(ports: Sequence[int]) -> tuple[str, ...]:
    return tuple(f"http://{HOST}:{port}" for port in ports)
