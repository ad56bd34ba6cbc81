"""``kvferry up``: run and supervise a cluster on this host until interrupted."""

from __future__ import annotations

import asyncio
import json
import secrets
import shlex
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from rich.console import Console

from kvferry.common.installation import build_module_command
from kvferry.common.protocol.audits import KEY_VARIABLE
from kvferry.common.terminal import create_console, join_lines
from kvferry.config import Engine, UpCommandConfig, UpConfig
from kvferry.config.status import StatusConfig
from kvferry.errors import ConfigError
from kvferry.launch.cluster import ProcessSpec, free_port, processes
from kvferry.launch.gpus import list_gpus, place_on_gpus
from kvferry.launch.runner import RunningCluster, with_cluster
from kvferry.launch.sglang_cluster import build_sglang_processes
from kvferry.launch.vllm_cluster import vllm_processes

# On a few CPU cores, one step with a full batch can outlast the router's default, and would be taken for a hang.
_CPU_STALL_SECONDS = 120


def run(config: UpCommandConfig) -> int:
    """Serve until SIGINT, SIGTERM or SIGHUP. Raises a UserError if the cluster cannot run as configured."""
    console = create_console()
    config.check_pool()
    if config.store_bytes and config.engine is Engine.REFERENCE:
        raise ConfigError(
            "--store-bytes requires --engine vllm or sglang", hint="The reference engine caches prefixes in --pool-bytes."
        )

    key = config.admin_key or secrets.token_hex(24)
    address = _reserve(config.admin_listen)
    details: dict[str, str] = {}
    builders: dict[Engine, Callable[[UpConfig, Path, Path, int], list[ProcessSpec]]] = {
        Engine.REFERENCE: processes,
        Engine.VLLM: vllm_processes,
        Engine.SGLANG: build_sglang_processes,
    }

    def build_specs(cluster: UpConfig, run_dir: Path, model_dir: Path, port: int) -> list[ProcessSpec]:
        router, *others = builders[config.engine](cluster, run_dir, model_dir, port)
        if config.engine is not Engine.REFERENCE:
            others = place_on_gpus(others, cluster, gpus := list_gpus())
            if not gpus:
                router = replace(router, arguments=(*router.arguments, f"--stall-timeout={_CPU_STALL_SECONDS}"))
        lifetime = "" if config.run_dir else " (removed on exit; --run-dir keeps them)"
        details.update(_list_engine_urls(others), logs=f"{run_dir / 'logs'}{lifetime}")
        environment = (*router.environment, ("KVFERRY_ADMIN_KEY", key))  # ps would show a flag.
        router = replace(router, arguments=(*router.arguments, f"--admin-listen={address}"), environment=environment)
        audit_key = KEY_VARIABLE, secrets.token_urlsafe(24)
        return [replace(spec, environment=(*spec.environment, audit_key)) for spec in (router, *others)]

    async def until_interrupted(running: RunningCluster) -> int:
        # A key that the user chose may be long-lived, so it is not printed.
        link = f"{running.url}/admin" + ("" if config.admin_key else f"#key={key}")
        addresses = {"OpenAI base URL": f"{running.url}/v1", "dashboard": link, "gRPC admin API": address, **details}
        commands = list_next_commands(running.url, running.model, "YOUR_KEY" if config.admin_key else key)
        _print_banner(console, addresses, commands)
        await asyncio.Event().wait()
        return 0

    return with_cluster(config, console, until_interrupted, build_specs, interrupted=0)


def _reserve(address: str) -> str:
    """Replace port 0 by a free port, so that the address stays the same when the router restarts."""
    host, _, port = address.rpartition(":")
    return f"{host}:{free_port(host.strip('[]'), 0)}" if port == "0" else address


def _list_engine_urls(specs: Sequence[ProcessSpec]) -> dict[str, str]:
    flag = "--engine-url="
    return {
        spec.name.removesuffix("-daemon"): each.removeprefix(flag)
        for spec in specs
        for each in spec.arguments
        if each.startswith(flag)
    }


def list_next_commands(url: str, model: str, key: str) -> list[str]:
    """Return shell commands that send a request, show the cluster's status and verify it."""
    question = [{"role": "user", "content": "What is a KV cache?"}]
    body = json.dumps({"model": model, "messages": question, "max_tokens": 60, "temperature": 0})
    program = _format_program()
    flag = "" if url == StatusConfig().router else f" --router {shlex.quote(url)}"
    endpoint = shlex.quote(f"{url}/v1/chat/completions")
    return [
        f"curl {endpoint} -H 'content-type: application/json' -d {shlex.quote(body)}",
        f"{program} status{flag}",
        f"KVFERRY_ADMIN_KEY={key} {program} verify{flag}",
    ]


def _format_program() -> str:
    """Return the command that starts this kvferry in a shell with any working directory and PATH."""
    script = Path(sys.argv[0]).absolute()
    words = [str(script)] if script.name == "kvferry" else build_module_command("kvferry.cli")
    return shlex.join(words)


def _print_banner(console: Console, addresses: Mapping[str, str], commands: Sequence[str]) -> None:
    lines = [
        *(f"{label:<16} {value}" for label, value in addresses.items()),
        "",
        "In another terminal, send a request, show the status, and verify the KV:",
        *commands,
        "",
        "Press Ctrl-C to stop.",
    ]
    console.print(join_lines(lines), soft_wrap=True)
