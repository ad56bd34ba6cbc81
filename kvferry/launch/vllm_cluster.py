"""Builds the processes of ``kvferry up --engine vllm``: a router, sidecars and vLLM instances on this host."""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path

from kvferry.common.options import to_arguments
from kvferry.config import DaemonConfig, RouterConfig, UpCommandConfig, UpConfig
from kvferry.config.local import ParallelConfig
from kvferry.errors import ConfigError
from kvferry.launch.cluster import ROUTER_STOP_SECONDS, ProcessSpec, configure_daemon, directory_of, free_port
from kvferry.types import Role
from kvferry.workers.hub import name_of

HOST = "127.0.0.1"


@dataclass(frozen=True, slots=True)
class Stores:
    """A KV store of ``nbytes`` for each prefill instance. ``port`` is ignored: the cluster's one router serves the directory."""

    nbytes: int
    port: int


def vllm_processes(
    config: UpConfig,
    run_dir: Path,
    model_dir: Path,
    port: int,
    stores: Stores | None = None,
    *,
    settings: Mapping[str, object] | None = None,
    variables: Mapping[str, str] | None = None,
) -> list[ProcessSpec]:
    """Return one router, and a sidecar and vLLM for each instance. The instances join by announcement.

    ``stores`` overrides ``--store-bytes``. Every vLLM gets the connector ``settings`` and the environment ``variables``.

    Raises:
        ConfigError: vLLM is not installed, or a store option is set without a store.
    """
    require_vllm("--engine vllm")
    options = config if isinstance(config, UpCommandConfig) else UpCommandConfig()
    store_bytes = stores.nbytes if stores else options.store_bytes
    specs = [router_over(config, port, (), (), directory_of(run_dir))]
    for role, engine_port, sidecar in configure_sidecars(config, run_dir, store_bytes, "vllm", options.decode_store_bytes):
        node = sidecar.node
        connector = configure_connector(socket_dir=str(sidecar.socket_dir), **settings or {})
        server = vllm_server(config, f"{node}-vllm", model_dir, engine_port, connector)
        server = replace(server, environment=(*server.environment, *(variables or {}).items()))
        parallel = list_parallel_flags(config, role)
        # The dashboard maps vLLM's cache from its events. They contain token IDs, so they stay off the network.
        events = {"enable_kv_cache_events": True, "publisher": "zmq", "endpoint": f"ipc://{run_dir}/{node}.events"}
        publishing = [f"--kv-events-config={json.dumps(events)}"] if config is options else []
        specs.append(ProcessSpec(f"{node}-daemon", ("daemon", *to_arguments(sidecar))))
        specs.append(replace(server, arguments=(*server.arguments, *publishing, *parallel, *shlex.split(options.vllm_args))))
    return specs


def configure_sidecars(
    config: UpConfig, run_dir: Path, store_bytes: int, engine: str, decode_store_bytes: int = 0
) -> Iterator[tuple[Role, int, DaemonConfig]]:
    """Yield each instance's role, engine port and sidecar. Raises ConfigError if a store option is set without a store."""
    store_options = {"--disk-dir": config.disk_dir, "--object-url": config.object_url, "--quota": config.quota}
    if not store_bytes and any(store_options.values()):
        raise ConfigError(
            f"--engine {engine} cannot use {', '.join(flag for flag, value in store_options.items() if value)}",
            why="these options configure the KV store, which is disabled",
            hint="Enable it with `kvferry up --store-bytes SIZE`.",
        )
    for role, count in _num_instances(config):
        for number in range(count):
            node = f"{role.value}-{number}"
            engine_port = free_port(HOST, 0)
            sidecar = replace(configure_daemon(config, node, role, run_dir), role=role, engine_url=f"http://{HOST}:{engine_port}")
            if role.prefills:
                disk_dir = config.disk_dir and config.disk_dir / f"store-{number}"
                sidecar = replace(sidecar, store_bytes=store_bytes, disk_dir=disk_dir)
            else:
                sidecar = replace(sidecar, store_bytes=decode_store_bytes, quota=sidecar.quota if decode_store_bytes else ())
            yield role, engine_port, sidecar


def list_parallel_flags(config: UpConfig, role: Role) -> list[str]:
    sizes = config if isinstance(config, ParallelConfig) else ParallelConfig()
    size = sizes.prefill_tp_size if role is Role.PREFILL else sizes.decode_tp_size
    return [f"--tensor-parallel-size={size}"] if size > 1 else []


def require_vllm(who: str) -> None:
    """Raise ConfigError if vLLM is not installed. ``who`` is the command or flag that needs it."""
    if find_spec("vllm") is None:
        raise ConfigError(f"{who} needs vLLM", hint="Install kvferry into vLLM's environment: see docs/start/vllm.md.")


def router_over(config: UpConfig, port: int, prefill: Sequence[int], decode: Sequence[int], directory: str = "") -> ProcessSpec:
    """Return a router on ``port`` for the vLLMs on the given ports, and for those that announce themselves at ``directory``."""
    router = RouterConfig(
        host=config.host,
        port=port,
        prefill=_urls(prefill),
        decode=_urls(decode),
        request_timeout=config.request_timeout,
        placement=config.placement,
        stop_seconds=ROUTER_STOP_SECONDS,
        log_level=config.log_level,
        log_format=config.log_format,
        die_with_parent=True,
    )
    if directory:
        router = replace(router, directory_listen=directory)
    return ProcessSpec("router", ("router", *to_arguments(router)))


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


def configure_connector(**extra: object) -> dict[str, object]:
    """Return the ``--kv-transfer-config`` of kvferry's connector with the settings in ``extra``."""
    return {
        "kv_connector": "KvferryConnector",
        "kv_connector_module_path": "kvferry.workers.vllm.connector",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": extra,
    }


def _num_instances(config: UpConfig) -> Sequence[tuple[Role, int]]:
    if isinstance(config, UpCommandConfig) and config.instances:
        return ((Role.BOTH, config.instances),)
    return (Role.PREFILL, config.prefill), (Role.DECODE, config.decode)


def _urls(ports: Sequence[int]) -> tuple[str, ...]:
    return tuple(f"http://{HOST}:{port}" for port in ports)
