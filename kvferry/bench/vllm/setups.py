"""Defines the processes of each setup that the vLLM benchmark compares."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path

from kvferry.bench.vllm.config import BenchVllmConfig, VllmSetup
from kvferry.common.options import environment_of_children
from kvferry.config import UpConfig
from kvferry.errors import ConfigError
from kvferry.launch.cluster import ProcessSpec, free_port
from kvferry.launch.gpus import place_on_gpus
from kvferry.launch.vllm_cluster import HOST, list_parallel_flags, router_over, vllm_processes, vllm_server
from kvferry.types import Role


@dataclass(frozen=True, slots=True)
class _StockConnector:
    """A KV connector that ships with vLLM.

    Attributes:
        transfer_config: The value of ``--kv-transfer-config``.
        import_name: The module that the connector imports.
        package: The pip package that provides that module.
        port_variable: The environment variable that sets the connector's side-channel port.
        server_module: The module that runs ``vllm serve``.
        variables: Other environment variables of the engines.
        cpu_config: The part of its configuration that applies only without GPUs.
    """

    transfer_config: Mapping[str, object]
    import_name: str
    package: str
    port_variable: str
    server_module: str
    variables: Mapping[str, str] = field(default_factory=dict)
    cpu_config: Mapping[str, object] = field(default_factory=dict)

    def build_server(self, config: UpConfig, name: str, model_dir: Path, port: int, *, has_gpus: bool) -> ProcessSpec:
        connector = {**self.transfer_config, **({} if has_gpus else self.cpu_config)}
        variables = {self.port_variable: str(free_port(HOST, 0)), **self.variables}
        return vllm_server(config, name, model_dir, port, connector, self.server_module, **variables)


_TUNED_UCX = {"UCX_MM_ERROR_HANDLING": "y"}  # Otherwise UCX rules out shared memory, because NIXL asks for error handling.
_NIXL = _StockConnector(
    {"kv_connector": "NixlConnector", "kv_role": "kv_both"},
    import_name="nixl",
    package="nixl",
    port_variable="VLLM_NIXL_SIDE_CHANNEL_PORT",
    server_module="kvferry.cli.vllm_server",
    cpu_config={"kv_buffer_device": "cpu"},
)
_STOCK_CONNECTORS = {
    VllmSetup.NIXL: _NIXL,
    VllmSetup.NIXL_QUIET: replace(_NIXL, server_module="kvferry.bench.vllm.nixl_server"),
    VllmSetup.NIXL_TUNED: replace(
        _NIXL,
        transfer_config={**_NIXL.transfer_config, "kv_connector_extra_config": {"num_threads": 0}},
        server_module="kvferry.bench.vllm.nixl_server",
        variables=_TUNED_UCX,
    ),
    VllmSetup.MOONCAKE: _StockConnector(
        {"kv_connector": "MooncakeConnector", "kv_role": "kv_both"},
        import_name="mooncake",
        package="mooncake-transfer-engine-non-cuda",
        port_variable="VLLM_MOONCAKE_BOOTSTRAP_PORT",
        server_module="kvferry.bench.vllm.mooncake_server",
        cpu_config={"kv_connector_extra_config": {"mooncake_protocol": "tcp"}},
    ),
}
_DESCRIPTIONS = {
    VllmSetup.NIXL: "NixlConnector with its progress thread",
    VllmSetup.NIXL_QUIET: "NixlConnector without its progress thread",
    VllmSetup.NIXL_TUNED: "NixlConnector over shared memory, without its progress thread and thread pool",
    VllmSetup.MOONCAKE: "MooncakeConnector (over TCP without GPUs)",
    VllmSetup.KVFERRY: "KvferryConnector",
    VllmSetup.KVFERRY_NIXL: "KvferryConnector on its NIXL device path, over shared memory",
    VllmSetup.KVFERRY_CONTROL: "KvferryConnector again; its difference from kvferry is noise",
}


def require_packages(config: BenchVllmConfig) -> None:
    """Raise ConfigError if a requested connector's transfer library is not installed."""
    for setup in config.against:
        stock = _STOCK_CONNECTORS.get(setup)
        if stock is not None and find_spec(stock.import_name) is None:
            why = f"vLLM's {stock.transfer_config['kv_connector']} needs {stock.import_name}, which is not installed"
            hint = f"Run `pip install {stock.package}`, or omit {setup.value} from --against."
            raise ConfigError(f"cannot measure {setup.value}", why=why, hint=hint)
    if VllmSetup.KVFERRY_NIXL in config.against and find_spec(_NIXL.import_name) is None:
        hint = "Run `pip install 'kvferry[nixl]'`, or omit kvferry-nixl from --against."
        raise ConfigError("cannot measure kvferry-nixl", why="NIXL is not installed", hint=hint)


def build_processes(
    setup: VllmSetup, config: BenchVllmConfig, run_dir: Path, model_dir: Path, port: int, gpus: Sequence[str] = ()
) -> list[ProcessSpec]:
    """Return the processes of a setup that serves the OpenAI API on ``port``, and runs on ``gpus`` if there are any."""
    if setup is VllmSetup.SINGLE:
        specs = [vllm_server(config, "single", model_dir, port, None)]
    elif setup in _STOCK_CONNECTORS:
        specs = _build_stock_processes(_STOCK_CONNECTORS[setup], config, model_dir, port, has_gpus=bool(gpus))
    elif setup is VllmSetup.KVFERRY_NIXL:
        specs = vllm_processes(config, run_dir, model_dir, port, settings={"device_path": "nixl"}, variables=_TUNED_UCX)
    else:
        specs = vllm_processes(config, run_dir, model_dir, port)

    def list_extra_arguments(name: str) -> list[str]:
        if name == "single":
            return [*list_parallel_flags(config, Role.DECODE), *shlex.split(config.vllm_args)]
        return shlex.split(config.vllm_args) if name.endswith("-vllm") else []

    specs = [replace(spec, arguments=(*spec.arguments, *list_extra_arguments(spec.name))) for spec in specs]
    return place_on_gpus(specs, config, gpus)


def build_tuned_nixl_server(config: UpConfig, name: str, model_dir: Path, port: int, *, has_gpus: bool) -> ProcessSpec:
    return _STOCK_CONNECTORS[VllmSetup.NIXL_TUNED].build_server(config, name, model_dir, port, has_gpus=has_gpus)


def _build_stock_processes(
    stock: _StockConnector, config: BenchVllmConfig, model_dir: Path, port: int, *, has_gpus: bool
) -> list[ProcessSpec]:
    prefill, decode = ([free_port(HOST, 0) for _ in range(count)] for count in (config.prefill, config.decode))
    specs = [router_over(config, port, prefill, decode)]
    for role, ports in ((Role.PREFILL, prefill), (Role.DECODE, decode)):
        for index, engine_port in enumerate(ports):
            server = stock.build_server(config, f"{role.value}-{index}-vllm", model_dir, engine_port, has_gpus=has_gpus)
            specs.append(replace(server, arguments=(*server.arguments, *list_parallel_flags(config, role))))
    return specs


def list_prefill_urls(specs: Sequence[ProcessSpec]) -> tuple[str, ...]:
    """Return the base URLs of the prefill instances in ``specs``, or of the single aggregated instance."""
    return tuple(
        f"http://{HOST}:{argument.removeprefix('--port=')}"
        for spec in specs
        if spec.name.startswith((VllmSetup.SINGLE.value, Role.PREFILL.value))
        for argument in spec.arguments
        if argument.startswith("--port=")
    )


def describe_setup(setup: VllmSetup, config: BenchVllmConfig) -> str:
    """Describe a setup's engine count and connector, for the legend of the results."""
    if setup is VllmSetup.SINGLE:
        return "1 engine, aggregated serving"
    return f"{config.prefill} prefill + {config.decode} decode engines, {_DESCRIPTIONS[setup]}"


def read_thread_settings() -> dict[str, str | None]:
    """Return the environment variables that set every engine's compute threads, with None for those that are unset."""
    environment = environment_of_children()
    return {name: environment.get(name) for name in ("OMP_NUM_THREADS", "VLLM_CPU_OMP_THREADS_BIND")}
