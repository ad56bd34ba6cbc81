"""Sizes the caches, and defines the processes of each store that the benchmark compares."""

from __future__ import annotations

import contextlib
import json
import os
import shlex
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from math import ceil
from pathlib import Path

from kvferry.bench.reuse.config import BenchReuseConfig, ReuseSetup
from kvferry.bench.reuse.workload import Workload
from kvferry.common.options import to_arguments
from kvferry.errors import ConfigError
from kvferry.launch.cluster import ProcessSpec, configure_daemon, free_port
from kvferry.launch.vllm_cluster import HOST, configure_connector, vllm_server
from kvferry.types import Role

_STORE_HEADROOM = 1.5  # LMCache starts to evict when it is 80% full, and Mooncake at 90%.
_PRESSURE_FRACTION = 1 / 3
_DTYPE_BYTES = {"float64": 8, "float32": 4, "float16": 2, "bfloat16": 2}
_MOONCAKE_BUFFER_BYTES = 64 << 20  # The connector registers the KV cache itself, so no KV passes through this buffer.
_SERVICE = "kvferry.bench.reuse.service"
_NO_TELEMETRY = {"DO_NOT_TRACK": "1", "VLLM_NO_USAGE_STATS": "1"}
_PACKAGES = {ReuseSetup.MOONCAKE: "mooncake", ReuseSetup.LMCACHE: "lmcache", ReuseSetup.LMCACHE_ENGINE: "lmcache"}
_DESCRIPTIONS = {
    ReuseSetup.NONE: "vLLM's own prefix cache only",
    ReuseSetup.KVFERRY: "KvferryConnector, with the store in its sidecar",
    ReuseSetup.KVFERRY_CONTROL: "KvferryConnector again; its difference from kvferry is noise",
    ReuseSetup.MOONCAKE: "MooncakeStoreConnector, with the segment in the engine's process and local copies by memcpy",
    ReuseSetup.LMCACHE: "LMCacheMPConnector, whose server maps the engine's cache and copies the KV",
    ReuseSetup.LMCACHE_ENGINE: "LMCacheMPConnector, with the engine copying to and from the server's shared memory",
    ReuseSetup.OFFLOADING: "OffloadingConnector; on a CPU, which it refuses, memcpy threads replace its CUDA copies",
}


@dataclass(frozen=True, slots=True)
class Memory:
    """The sizes that all setups share. ``cache_tokens`` is the usable size of an engine's KV cache."""

    token_bytes: int
    cache_tokens: int
    store_bytes: int


@dataclass(frozen=True, slots=True)
class Store:
    """A store's server, which listens on ``port`` once it is ready, and what the engine needs to use it."""

    transfer_config: Mapping[str, object] | None = None
    server: ProcessSpec | None = None
    port: int = 0
    variables: Mapping[str, str] = field(default_factory=dict)


def describe_setup(setup: ReuseSetup) -> str:
    return _DESCRIPTIONS[setup]


def require_packages(setups: Iterable[ReuseSetup]) -> None:
    """Raise ConfigError if a store's library is not installed."""
    for setup in setups:
        if setup in _PACKAGES and find_spec(_PACKAGES[setup]) is None:
            hint = f"Use `make bench-reuse` in a checkout, or omit {setup.value} from --against."
            raise ConfigError(f"cannot measure {setup.value}", why=f"{_PACKAGES[setup]} is not installed", hint=hint)


def plan_memory(config: BenchReuseConfig, workload: Workload, model_dir: Path) -> Memory:
    """Size the caches for a full-attention model. Raises ConfigError if its config.json does not give the shape of its KV."""
    try:
        model = json.loads((model_dir / "config.json").read_text())
        head_dim = model.get("head_dim") or model["hidden_size"] // model["num_attention_heads"]
        num_heads = model.get("num_key_value_heads") or model["num_attention_heads"]
        token_bytes = 2 * model["num_hidden_layers"] * num_heads * head_dim * _DTYPE_BYTES[config.dtype]
    except (OSError, ValueError, KeyError) as error:
        hint = "Use a text model with full attention, such as a Llama."
        raise ConfigError(f"cannot compute the KV size of {config.model}", why=repr(error), hint=hint) from error
    if config.pressure:
        store_tokens = workload.max_open_tokens * _PRESSURE_FRACTION
        cache_tokens = max(store_tokens / config.oversubscription, workload.max_context)
    else:
        store_tokens = _STORE_HEADROOM * workload.num_tokens
        cache_tokens = workload.num_tokens / config.oversubscription
    num_blocks = ceil(cache_tokens / config.block_tokens)
    store_bytes = config.store_bytes or ceil(store_tokens * token_bytes / 2**20) << 20
    return Memory(token_bytes, num_blocks * config.block_tokens, store_bytes)


def build_engine(store: Store, config: BenchReuseConfig, memory: Memory, model_dir: Path, port: int) -> ProcessSpec:
    """Return a vLLM server. Those of all setups differ only in their connector."""
    pool_bytes = (memory.cache_tokens + config.block_tokens) * memory.token_bytes  # vLLM reserves one block.
    # With this value, vLLM's worker shares the scheduler's process on a CPU, as it does on one GPU.
    variables = {"VLLM_ENABLE_V1_MULTIPROCESSING": os.environ.get("VLLM_ENABLE_V1_MULTIPROCESSING", "0"), "VLLM_HOST_IP": HOST}
    sized = replace(config, pool_bytes=pool_bytes, context=memory.cache_tokens)
    server = vllm_server(sized, "vllm", model_dir, port, store.transfer_config)
    arguments = (f"--block-size={config.block_tokens}", "--enable-prefix-caching", "--enable-prompt-tokens-details")
    return replace(
        server,
        arguments=(*server.arguments, *arguments, *shlex.split(config.vllm_args)),
        environment=(*server.environment, *{**variables, **_NO_TELEMETRY, **store.variables}.items()),
    )


def build_store(setup: ReuseSetup, config: BenchReuseConfig, store_bytes: int, folder: Path) -> Store:
    """Configure a store to keep prompts and responses in ``store_bytes`` of host memory. Its files go into ``folder``."""
    match setup:
        case ReuseSetup.NONE:
            return Store()
        case ReuseSetup.KVFERRY | ReuseSetup.KVFERRY_CONTROL:
            return _build_kvferry(config, store_bytes, folder)
        case ReuseSetup.MOONCAKE:
            return _build_mooncake(store_bytes, folder)
        case ReuseSetup.LMCACHE:
            return _build_lmcache("lmcache_driven", store_bytes, config.block_tokens)
        case ReuseSetup.LMCACHE_ENGINE:
            return _build_lmcache("engine_driven", store_bytes, config.block_tokens)
        case ReuseSetup.OFFLOADING:
            spec = {"spec_name": "HostOffloadingSpec", "spec_module_path": "kvferry.bench.vllm.host_offloading"}
            return Store(
                _configure("OffloadingConnector", {"cpu_bytes_to_use": store_bytes, "offload_prompt_only": False, **spec})
            )


def remove_shared_memory(groups: Collection[int]) -> None:
    """Unlink the KV caches that LMCache created for the processes in ``groups``. It would leave them behind when vLLM exits."""
    for file in Path("/dev/shm").glob("lmcache_kv_*_*"):  # noqa: S108 - where POSIX shared memory is
        with contextlib.suppress(OSError, ValueError):
            if os.getpgid(int(file.name.split("_")[2])) in groups:
                file.unlink()


def _build_kvferry(config: BenchReuseConfig, store_bytes: int, folder: Path) -> Store:
    port = free_port(HOST, 0)
    sidecar = configure_daemon(replace(config, disk_dir=None, object_url=""), "sidecar", Role.BOTH, folder)
    sidecar = replace(sidecar, directory="", store_bytes=store_bytes, listen=f"{HOST}:{port}")
    server = ProcessSpec("sidecar", ("daemon", *to_arguments(sidecar)))
    return Store(configure_connector(socket_dir=str(sidecar.socket_dir)), server, port)


def _build_mooncake(store_bytes: int, folder: Path) -> Store:
    port = free_port(HOST, 0)
    file = folder / "mooncake.json"
    settings = {"mode": "embedded", "metadata_server": "P2PHANDSHAKE", "master_server_address": f"{HOST}:{port}"}
    sizes = {"global_segment_size": store_bytes, "local_buffer_size": _MOONCAKE_BUFFER_BYTES}
    file.write_text(json.dumps({**settings, **sizes, "protocol": "tcp", "device_name": ""}))
    flags = (f"--rpc_address={HOST}", f"--rpc_port={port}", f"--metrics_host={HOST}", f"--metrics_port={free_port(HOST, 0)}")
    return Store(
        _configure("MooncakeStoreConnector", {"save_decode_cache": True}),
        ProcessSpec("master", ("mooncake.cli", *flags), _SERVICE),
        port,
        {"MOONCAKE_CONFIG_PATH": str(file), "MC_STORE_MEMCPY": "1", "MC_TCP_BIND_ADDRESS": HOST},
    )


def _build_lmcache(mode: str, store_bytes: int, chunk_tokens: int) -> Store:
    port = free_port(HOST, 0)
    flags = (
        *(f"--host={HOST}", f"--port={port}", f"--http-host={HOST}", f"--http-port={free_port(HOST, 0)}"),
        *(f"--l1-size-gb={store_bytes / 2**30}", "--no-l1-use-lazy", "--eviction-policy=LRU", f"--chunk-size={chunk_tokens}"),
        *(f"--supported-transfer-mode={mode}", "--disable-observability"),
        *((f"--shm-name=kvferry-bench-{port}",) if mode == "engine_driven" else ()),
    )
    settings = {"host": f"tcp://{HOST}", "port": port, "save_decode_cache": True, "eager_prefetch": True}
    return Store(
        _configure("LMCacheMPConnector", {f"lmcache.mp.{name}": value for name, value in settings.items()}),
        ProcessSpec("server", ("lmcache.cli.main", "server", *flags), _SERVICE, tuple(_NO_TELEMETRY.items())),
        port,
        {"LMCACHE_MP_TRANSFER_MODE": mode},
    )


def _configure(connector: str, settings: Mapping[str, object]) -> dict[str, object]:
    return {"kv_connector": connector, "kv_role": "kv_both", "kv_connector_extra_config": settings}
