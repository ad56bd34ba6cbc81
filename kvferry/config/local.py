"""Options of the commands that run a cluster on one host."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from kvferry.common import values
from kvferry.common.options import option
from kvferry.common.values import parse_target
from kvferry.config.choices import Bandwidth, Engine, PathPolicy, Placement, Quota
from kvferry.config.common import (
    DefaultCount,
    arena_dir_option,
    bandwidth_option,
    chunk_tokens_option,
    cluster_option,
    context_option,
    disk_bytes_option,
    disk_write_option,
    dtype_option,
    host_option,
    is_unset,
    memory_option,
    model_name_option,
    model_option,
    object_url_option,
    parse_size_or_auto,
    path_option,
    placement_option,
    pool_bytes_option,
    port_option,
    quota_option,
    request_timeout_option,
    storage_option,
    streams_option,
    tenant_warnings,
    verify_option,
)
from kvferry.config.rdma import RdmaOptions
from kvferry.errors import ConfigError
from kvferry.types import DiskWrite, Verify


def _parse_engine(text: str) -> Engine:
    return Engine[values.parse_choice(text, map(str.lower, Engine.__members__)).upper()]


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class UpConfig(RdmaOptions):
    """Options of a local cluster, shared by ``up``, ``demo`` and the serving benchmarks."""

    model: str = model_name_option()
    prefill: int = cluster_option(DefaultCount(1), "Number of prefill instances, each with its own sidecar.", positive=True)
    decode: int = cluster_option(DefaultCount(1), "Number of decode instances, each with its own sidecar.", positive=True)
    host: str = host_option()
    port: int = port_option(8000)
    path: PathPolicy = path_option()
    streams: int | None = streams_option()
    verify: Verify = verify_option()
    pool_bytes: int = pool_bytes_option()
    arena_dir: Path | None = arena_dir_option()
    quota: tuple[Quota, ...] = quota_option()
    bandwidth: tuple[Bandwidth, ...] = bandwidth_option()
    disk_dir: Path | None = storage_option(
        None,
        "Directory for the disk tier, which keeps blocks across evictions and restarts. Each prefill sidecar has a subdirectory.",
        metavar="DIR",
    )
    disk_bytes: int = disk_bytes_option()
    object_url: str = object_url_option()
    disk_write: DiskWrite = disk_write_option()
    prefill_block_tokens: int = model_option(
        16, "Tokens per KV block on prefill instances of the reference engine.", positive=True
    )
    decode_block_tokens: int = model_option(16, "Tokens per KV block on decode instances of the reference engine.", positive=True)
    chunk_tokens: int = chunk_tokens_option()
    dtype: str = dtype_option()
    context: int = context_option()
    request_timeout: float | None = request_timeout_option()
    placement: Placement = placement_option()
    run_dir: Path | None = cluster_option(
        None, "Directory for sockets and logs. By default, a temporary directory that is removed on exit.", metavar="DIR"
    )

    def warnings(self) -> Iterator[str]:
        yield from tenant_warnings(self.quota, self.bandwidth)
        if self.disk_dir is None:
            yield from self._ignored("without --disk-dir", "disk_bytes", "disk_write")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class ParallelConfig(UpConfig):
    """Options of a local cluster whose instances may have several ranks."""

    prefill_tp_size: int = model_option(
        1, "Tensor-parallel size of each prefill instance. Requires vLLM or SGLang.", positive=True, metavar="N"
    )
    decode_tp_size: int = model_option(
        1, "Tensor-parallel size of each decode instance. Requires vLLM or SGLang.", positive=True, metavar="N"
    )


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class _EngineClusterConfig(ParallelConfig):
    """Options of a local cluster whose engine the user selects."""

    engine: Engine = cluster_option(
        Engine.REFERENCE,
        "Inference engine. reference (or torch): the built-in PyTorch engine. vllm or sglang (not for demo): that "
        "engine, installed in the same environment.",
        _parse_engine,
        metavar="{reference,vllm,sglang}",
        default_text="reference",
    )

    def warnings(self) -> Iterator[str]:
        yield from UpConfig.warnings(self)  # super() without arguments fails in a dataclass with slots.
        if self.engine is not Engine.REFERENCE:
            yield from self._ignored(
                f"with --engine {self.engine.value}", "prefill_block_tokens", "decode_block_tokens", "chunk_tokens"
            )
        else:
            yield from self._ignored("without --engine vllm or sglang", "prefill_tp_size", "decode_tp_size")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class UpCommandConfig(_EngineClusterConfig):
    """Run a router, sidecars and engines on this host until interrupted. Processes that exit are restarted."""

    instances: int | None = cluster_option(
        None,
        "Run one pool of this many equal vLLM or SGLang instances, each of which can prefill and decode. "
        "It replaces --prefill and --decode.",
        variable="UP_INSTANCES",
        positive=True,
    )
    store_bytes: int = memory_option(
        0,
        "Size of the KV store (shared prefix cache) for each prefill rank, or each rank of --instances, or auto. 0 disables it. "
        "Requires vLLM or SGLang.",
        parse_size_or_auto,
        metavar="SIZE",
    )
    admin_key: str = option(
        "", "Key for admin actions and prompt search.", group="security", secret=True, default_text="generated at start-up"
    )
    admin_listen: str = cluster_option("127.0.0.1:0", "Address of the gRPC admin API. Port 0 selects a free port.", parse_target)
    decode_store_bytes: int = memory_option(
        0,
        "Size of the KV store for each decode rank of vLLM, which keeps generated tokens for the next turn.",
        parse_size_or_auto,
        metavar="SIZE",
    )
    vllm_args: str = model_option(
        "",
        "Extra arguments for every vllm serve, quoted as for a shell: --vllm-args='--enforce-eager --max-num-seqs 8'.",
        lambda text: shlex.join(shlex.split(text)),
    )
    sglang_args: str = model_option("", "As --vllm-args, for every SGLang server.", lambda text: shlex.join(shlex.split(text)))

    def check_pool(self) -> None:
        """Raise ConfigError if ``--instances`` is combined with the reference engine, or with an option of one role."""
        if self.instances is None:
            return
        if self.engine is Engine.REFERENCE:
            raise ConfigError(
                "--instances requires --engine vllm or sglang",
                why="the roles of the reference engine are fixed",
                hint="Pass --engine, or use --prefill and --decode.",
            )
        counts_hint = "Use --instances for one pool, or --prefill and --decode for fixed roles."
        example = f"--{self.engine.value}-args='--tensor-parallel-size 2'"
        sizes_hint = f"Give all instances one size, as in {example}. Unequal sizes need fixed roles."
        conflicts = (
            ("--prefill", not is_unset(self.prefill), counts_hint),
            ("--decode", not is_unset(self.decode), counts_hint),
            ("--prefill-tp-size", self.prefill_tp_size > 1, sizes_hint),
            ("--decode-tp-size", self.decode_tp_size > 1, sizes_hint),
            ("--decode-store-bytes", self.decode_store_bytes != 0, "--store-bytes gives every instance a store."),
        )
        for flag, is_given, hint in conflicts:
            if is_given:
                raise ConfigError(f"--instances cannot be combined with {flag}", why="a pool has no fixed roles", hint=hint)

    def warnings(self) -> Iterator[str]:
        yield from _EngineClusterConfig.warnings(self)
        for engine in (Engine.VLLM, Engine.SGLANG):
            if self.engine is not engine:
                yield from self._ignored(f"without --engine {engine.value}", f"{engine.value}_args")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class DemoConfig(_EngineClusterConfig):
    """Start a local cluster, send it two requests, and check that the tokens equal those of a single engine."""

    port: int = port_option(0)
    json: bool = option(False, "Print the results as JSON.")
