"""``kvferry up``: run and supervise a cluster on this host until interrupted."""

from __future__ import annotations

import asyncio
import json

from rich.console import Console

from kvferry.config import Engine, UpCommandConfig
from kvferry.errors import ConfigError
from kvferry.launch.cluster import processes
from kvferry.launch.runner import RunningCluster, with_cluster
from kvferry.launch.vllm_cluster import vllm_processes

__all__ = ["run"]


def run(config: UpCommandConfig) -> int:
    """Serve until SIGINT, SIGTERM or SIGHUP. Raises a UserError if the cluster cannot run as configured."""
    console = Console()
    is_vllm = config.engine is Engine.VLLM
    if config.store_bytes and not is_vllm:
        raise ConfigError("--store-bytes requires --engine vllm", hint="The reference engine caches prefixes in --pool-bytes.")

    async def until_interrupted(running: RunningCluster) -> int:
        _print_banner(console, running)
        await asyncio.Event().wait()
        return 0

    build_specs = vllm_processes if is_vllm else processes
    return with_cluster(config, console, until_interrupted, build_specs, interrupted=0)


def _print_banner(console: Console, running: RunningCluster) -> None:
    """Print the API URL, the status page and a sample request."""
    question = [{"role": "user", "content": "What is a KV cache?"}]
    body = json.dumps({"model": running.model, "messages": question, "max_tokens": 60, "temperature": 0})
    lines = [
        f"OpenAI base URL  {running.url}/v1",
        f"cluster state    {running.url}/admin",
        "",
        f"curl {running.url}/v1/chat/completions -H 'content-type: application/json' -d '{body}'",
        "",
        "Press Ctrl-C to stop.",
    ]
    console.print("\n".join(lines), highlight=False, markup=False, soft_wrap=True)
