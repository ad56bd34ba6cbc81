"""Defines the processes of the three setups, on vLLM and on SGLang."""

from __future__ import annotations

import json
import secrets
import shlex
from dataclasses import dataclass, replace
from importlib.metadata import entry_points
from importlib.util import find_spec
from pathlib import Path

from kvferry.bench.router.routers import build_peer_command
from kvferry.bench.turns.config import BenchTurnsConfig, Setup
from kvferry.bench.vllm.setups import build_tuned_nixl_server
from kvferry.config import Engine, UpConfig
from kvferry.errors import ConfigError
from kvferry.launch.cluster import ProcessSpec, free_port
from kvferry.launch.gpus import list_gpus, place_on_gpus
from kvferry.launch.sglang_cluster import build_sglang_server, list_store_flags
from kvferry.launch.vllm_cluster import HOST, router_over, vllm_server
from kvferry.types import Role

# The modules that each engine's peer setup imports, and the packages that provide them.
_PEER_PACKAGES = {
    Engine.VLLM: {"nixl": "nixl", "vllm_router": "vllm-router"},
    Engine.SGLANG: {"mooncake": "mooncake-transfer-engine", "sglang_router": "sglang-router"},
}


@dataclass(frozen=True, slots=True)
class Endpoints:
    """The base URLs of a setup's router and engines. A single engine is all three."""

    front: str
    prefills: tuple[str, ...]
    decode: str
    admin_key: str = ""


def require_packages(config: BenchTurnsConfig) -> None:
    """Raise ConfigError if a package that the options need is not installed."""
    packages = {config.engine.value: config.engine.value}
    if Setup.PEER in config.against:
        packages |= _PEER_PACKAGES[config.engine]
    if config.fastokens:
        packages["fastokens"] = "fastokens"
    if missing := [package for module, package in packages.items() if find_spec(module) is None]:
        hint = "Install kvferry into the engine's environment. `--against single,kvferry` needs no other router or connector."
        raise ConfigError(f"kvferry bench turns needs {', '.join(missing)}", hint=hint)


def _list_other_vllm_plugins() -> list[str]:
    plugins = (*entry_points(group="vllm.general_plugins"), *entry_points(group="vllm.platform_plugins"))
    return [plugin.name for plugin in plugins if not plugin.module.startswith("kvferry.")]


class Deployment:
    """The processes of all setups, whose names start with the setup, and each setup's endpoints."""

    def __init__(self, config: BenchTurnsConfig, model_dir: Path, context: int) -> None:
        self._config = config
        self._model_dir = model_dir
        self._cluster = UpConfig(model=config.model, dtype=config.dtype, pool_bytes=config.pool_bytes, context=context)
        self._gpus = list_gpus()
        self._directory = f"{HOST}:{free_port(HOST, 0)}"
        self._peer_bootstrap_port = free_port(HOST, 0)
        self._admin_key = secrets.token_hex()
        self.specs: list[ProcessSpec] = []
        self.endpoints = {setup: self._add_setup(setup) for setup in Setup if setup in config.against}
        self.specs = place_on_gpus(self.specs, self._cluster, self._gpus)

    def _add_setup(self, setup: Setup) -> Endpoints:
        if setup is Setup.SINGLE:
            url = self._add_engine(setup, Role.BOTH)
            return Endpoints(url, (url,), url)
        num_prefills = self._config.prefill if setup is Setup.KVFERRY else 1
        prefills = tuple(self._add_engine(setup, Role.PREFILL, number) for number in range(num_prefills))
        decode = self._add_engine(setup, Role.DECODE)
        port = free_port(HOST, 0)
        if setup is Setup.KVFERRY:
            router = router_over(self._cluster, port, (), (), self._directory)
        else:
            router = self._build_peer_router(port, prefills[0], decode)
        self.specs.append(replace(router, name=f"{setup.value}-router"))
        return Endpoints(f"http://{HOST}:{port}", prefills, decode, self._admin_key)

    def _add_engine(self, setup: Setup, role: Role, number: int = 0) -> str:
        port = free_port(HOST, 0)
        build = self._build_vllm if self._config.engine is Engine.VLLM else self._build_sglang
        self.specs.append(replace(build(setup, role, port), name=f"{setup.value}-{role.value}-{number}"))
        return f"http://{HOST}:{port}"

    def _build_peer_router(self, port: int, prefill: str, decode: str) -> ProcessSpec:
        if self._config.engine is Engine.VLLM:
            # With one pair there is nothing to choose, and the default policy would have the engines tokenize each prompt again.
            flags = ["--vllm-pd-disaggregation", "--policy=round_robin"]
            command = build_peer_command("vllm_router.launch_router", [prefill], [decode], *flags)
        else:
            flags = ["--pd-disaggregation", "--prefill", prefill, str(self._peer_bootstrap_port)]
            command = build_peer_command("sglang_router.launch_router", [], [decode], *flags)
        return ProcessSpec("router", (*command, f"--port={port}"), "kvferry.bench.turns.peer_router")

    def _configure_sidecar(self, role: Role) -> dict[str, str]:
        """Only the prefill instance has a store, so a decode instance with an empty cache needs the whole prefix sent."""
        store_bytes = self._config.store_bytes if role is Role.PREFILL else 0
        return {"directory": self._directory, "store_bytes": str(store_bytes)}

    def _build_vllm(self, setup: Setup, role: Role, port: int) -> ProcessSpec:
        if setup is Setup.PEER:
            server = build_tuned_nixl_server(self._cluster, role.value, self._model_dir, port, has_gpus=bool(self._gpus))
        elif setup is Setup.KVFERRY:
            connector = {
                "kv_connector": "KvferryConnector",
                "kv_role": "kv_producer" if role is Role.PREFILL else "kv_consumer",
                "kv_connector_extra_config": {"sidecar": self._configure_sidecar(role)},
            }
            server = vllm_server(self._cluster, role.value, self._model_dir, port, connector)
        else:
            server = vllm_server(self._cluster, role.value, self._model_dir, port, None)
        flags = "--enable-auto-tool-choice", "--tool-call-parser=hermes", *shlex.split(self._config.vllm_args)
        variables = {
            "VLLM_HOST_IP": HOST,
            "VLLM_NO_USAGE_STATS": "1",
            "VLLM_SERVER_DEV_MODE": "1",  # for /reset_prefix_cache
            "VLLM_USE_FASTOKENS": str(int(self._config.fastokens)),
        }
        if setup is not Setup.KVFERRY:  # kvferry's plug-in would add its middleware to any server that has a connector.
            variables["VLLM_PLUGINS"] = ",".join(_list_other_vllm_plugins())
        if not self._gpus:
            # Run the model in the engine core, as on one GPU. A worker process would spin through the next setup's turn.
            variables["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"
        return replace(server, arguments=(*server.arguments, *flags), environment=(*server.environment, *variables.items()))

    def _build_sglang(self, setup: Setup, role: Role, port: int) -> ProcessSpec:
        tokenizer = "fastokens" if self._config.fastokens else "huggingface"
        flags = ["--page-size=64", "--enable-metrics", "--tool-call-parser=qwen", f"--tokenizer-backend={tokenizer}"]
        variables = {"SGLANG_ADMIN_API_KEY": self._admin_key}  # for /flush_cache
        if role is Role.DECODE:
            flags.append("--disaggregation-decode-enable-radix-cache")
            flags.append("--disaggregation-decode-first-token-stream=admission")  # kvferry's default also helps Mooncake.
        if setup is Setup.PEER:
            flags.append(f"--disaggregation-transfer-backend={'mooncake' if self._gpus else 'mooncake_tcp'}")
            variables["MC_TCP_BIND_ADDRESS"] = HOST
            if role is Role.PREFILL:
                flags.append(f"--disaggregation-bootstrap-port={self._peer_bootstrap_port}")
        elif setup is Setup.KVFERRY:
            flags.append("--disaggregation-transfer-backend=kvferry")
            path = "auto" if self._gpus else "tcp"  # Without GPUs, Mooncake has only TCP.
            variables["KVFERRY_SIDECAR"] = json.dumps({**self._configure_sidecar(role), "path": path})
            if role is Role.PREFILL and self._config.store_bytes:
                flags += list_store_flags()
        flags += shlex.split(self._config.sglang_args)
        return build_sglang_server(self._cluster, role.value, role, self._model_dir, port, flags, **variables)
