"""Builds the processes of ``kvferry up --engine sglang``: a router, sidecars and SGLang instances on this host."""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Sequence
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

from kvferry.common.options import to_arguments
from kvferry.config import UpCommandConfig, UpConfig
from kvferry.errors import ConfigError, ModelFilesError
from kvferry.launch.cluster import ProcessSpec, directory_of, free_port
from kvferry.launch.vllm_cluster import HOST, configure_sidecars, router_over
from kvferry.types import Role
from kvferry.workers.hub import name_of
from kvferry.workers.models import read_json

_PAGE_SIZE = 16
_UNUSED_POOL_BYTES = 2 << 20  # A server of role both hands nothing off, so it stages nothing. This is one huge page.
_STORE = {"backend_name": "kvferry", "module_path": "kvferry.workers.sglang.hicache", "class_name": "KvferryStorage"}


def build_sglang_processes(config: UpConfig, run_dir: Path, model_dir: Path, port: int, arguments: str = "") -> list[ProcessSpec]:
    """Return one router, and a sidecar and SGLang for each instance. ``arguments`` replaces ``--sglang-args``.

    Raises:
        ConfigError: SGLang is not installed, or a store option is set without a store.
    """
    require_sglang("--engine sglang")
    options = config if isinstance(config, UpCommandConfig) else UpCommandConfig()
    specs = [router_over(config, port, (), (), directory_of(run_dir))]
    for role, engine_port, sidecar in configure_sidecars(config, run_dir, options.store_bytes, "sglang"):
        tp_size = options.prefill_tp_size if role.prefills else options.decode_tp_size
        flags = [f"--tp-size={tp_size}"]
        environment = {"KVFERRY_SOCKET_DIR": str(sidecar.socket_dir)}
        pool_bytes = _UNUSED_POOL_BYTES
        if role is not Role.BOTH:
            flags.append("--disaggregation-transfer-backend=kvferry")
            environment["KVFERRY_STAGING_BYTES"] = os.environ.get("KVFERRY_STAGING_BYTES", str(config.pool_bytes))
            pool_bytes = sidecar.pool_bytes
        if sidecar.store_bytes:
            flags += list_store_flags(socket_dir=str(sidecar.socket_dir))
        if sidecar.store_bytes and role.prefills:  # Like HiCache, events make SGLang compile its hash extension.
            # The dashboard maps SGLang's cache from its events. They contain token IDs, so they stay off the network.
            events = {"publisher": "zmq", "endpoint": f"ipc://{run_dir}/{sidecar.node}.events"}
            flags.append(f"--kv-events-config={json.dumps(events)}")
        flags += shlex.split(arguments or options.sglang_args)
        daemon = replace(sidecar, pool_bytes=pool_bytes, grow_pool=True)
        specs.append(ProcessSpec(f"{sidecar.node}-daemon", ("daemon", *to_arguments(daemon))))
        specs.append(build_sglang_server(config, sidecar.node, role, model_dir, engine_port, flags, **environment))
    return specs


def list_store_flags(**settings: str) -> list[str]:
    """Return the flags that make the sidecar's store the storage tier of HiCache."""
    store = json.dumps({**_STORE, "interface_v1": 1, **settings})
    return ["--enable-hierarchical-cache", "--hicache-storage-backend=dynamic", f"--hicache-storage-backend-extra-config={store}"]


def require_sglang(feature: str) -> None:
    if find_spec("sglang") is None:
        raise ConfigError(f"{feature} needs SGLang", hint="Install kvferry into SGLang's environment: see docs/start/sglang.md.")


def build_sglang_server(
    config: UpConfig, node: str, role: Role, model_dir: Path, port: int, flags: Sequence[str], **environment: str
) -> ProcessSpec:
    """Return a prefill, decode or aggregated server. ``flags`` name its transfer backend and override the defaults."""
    arguments = [
        *(f"--model-path={model_dir}", f"--served-model-name={name_of(model_dir)}", f"--dtype={config.dtype}"),
        *(f"--host={HOST}", f"--port={port}", "--sleep-on-idle", f"--page-size={_PAGE_SIZE}"),
        f"--max-total-tokens={config.pool_bytes // _estimate_token_bytes(model_dir, config.dtype)}",
    ]
    if role is not Role.BOTH:
        arguments += [f"--disaggregation-mode={role.value}", f"--disaggregation-bootstrap-port={free_port(HOST, 0)}"]
    if config.context:
        arguments.append(f"--context-length={config.context}")
    if role is Role.DECODE and os.environ.get("SGLANG_USE_CPU_ENGINE") == "1":
        arguments.append("--disaggregation-decode-retraction-backup=cpu_tensor")  # The default needs CUDA.
    variables = (("SGLANG_HOST_IP", HOST), ("no_proxy", _extend_no_proxy()), *environment.items())
    return ProcessSpec(f"{node}-sglang", (*arguments, *flags), "kvferry.cli.sglang_server", variables)


def _extend_no_proxy() -> str:
    """Exempt the servers' host from the user's HTTP proxy. SGLang would send its warm-up there, and exit when that fails."""
    hosts = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
    if hosts == "*":  # It is a wildcard only on its own.
        return hosts
    return f"{hosts},{HOST}" if hosts else HOST


def _estimate_token_bytes(model_dir: Path, dtype: str) -> int:
    """Return the size of one token's KV, because SGLang sizes its cache in tokens."""
    model = read_json(model_dir, "config.json")
    model = model.get("text_config") or model
    try:
        if model.get("kv_lora_rank"):
            width = model["kv_lora_rank"] + model["qk_rope_head_dim"]
        else:
            heads = model["num_attention_heads"]
            width = 2 * (model.get("num_key_value_heads") or heads) * (model.get("head_dim") or model["hidden_size"] // heads)
        return max(1, int(model["num_hidden_layers"] * width) * (4 if dtype == "float32" else 2))
    except (KeyError, TypeError, ZeroDivisionError) as error:
        raise ModelFilesError(f"cannot derive the KV size from {model_dir / 'config.json'}", why=repr(error)) from None
