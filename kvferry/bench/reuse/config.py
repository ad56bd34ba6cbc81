"""Options of ``kvferry bench reuse``."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from functools import partial
from pathlib import Path

from kvferry.common.options import option, some_of
from kvferry.common.values import list_of, parse_choice, parse_count, parse_port, parse_size
from kvferry.config import Engine, UpConfig

_workload = partial(option, group="workload")
_sessions = partial(option, group="sessions on vLLM")
_comparison = partial(option, group="stores on vLLM")

_REFERENCE_OPTIONS = (
    *("tokens", "rounds", "prefill", "decode", "host", "port", "placement", "request_timeout", "pool_bytes", "context"),
    *("prefill_block_tokens", "decode_block_tokens", "chunk_tokens", "disk_dir", "object_url"),
)
_VLLM_OPTIONS = (
    *("sessions", "turns", "system_tokens", "tool_tokens", "output_tokens", "seed", "pressure"),
    *("against", "oversubscription", "store_bytes", "block_tokens", "vllm_args", "plot"),
)


class ReuseSetup(Enum):
    """The KV store of a vLLM instance."""

    NONE = "none"
    KVFERRY = "kvferry"
    MOONCAKE = "mooncake"
    LMCACHE = "lmcache"
    LMCACHE_ENGINE = "lmcache-engine"
    OFFLOADING = "offloading"
    KVFERRY_CONTROL = "kvferry-control"

    @property
    def is_kvferry(self) -> bool:
        return self in (ReuseSetup.KVFERRY, ReuseSetup.KVFERRY_CONTROL)


def _parse_engine(text: str) -> Engine:
    return Engine[parse_choice(text, ("reference", "torch", "vllm")).upper()]


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchReuseConfig(UpConfig):
    """Measure the time to first token with and without prefix reuse."""

    engine: Engine = option(
        Engine.REFERENCE,
        "reference: time a chat's second turn, with its prefix read from a peer and recomputed. vllm: replay agent sessions "
        "on one vLLM instance per KV store.",
        _parse_engine,
        group="cluster",
        metavar="{reference,vllm}",
        default_text="reference",
    )
    prefill: int = option(2, "Number of prefill instances, each with its own sidecar. At least 2.", group="cluster")
    port: int = option(0, "Port of the HTTP API. 0 selects a free port.", parse_port, group="HTTP server")
    tokens: tuple[int, ...] = _workload(
        (128, 512, 1024), "Prompt lengths of the first turn, in tokens.", list_of(parse_count), metavar="N", positive=True
    )
    rounds: int = _workload(5, "Number of chats per prompt length. The results are medians.", positive=True)
    sessions: int = _sessions(6, "Number of sessions, whose turns are interleaved.", positive=True)
    turns: int = _sessions(12, "Requests per session. At least 2.")
    system_tokens: int = _sessions(256, "Length of the system prompt that all sessions share.", positive=True)
    tool_tokens: int = _sessions(80, "Mean length of the tool result that each turn appends.", positive=True)
    output_tokens: int = _sessions(4, "Tokens per response.", positive=True)
    seed: int = _sessions(0, "Seed of the sessions' tokens, lengths and order.")
    pressure: bool = _sessions(
        False,
        "Let sessions start, pause and end like those of coding agents, with --turns requests on average. Each store then holds "
        "a third of the peak KV of the open sessions, and --oversubscription divides that. Pauses last up to 30 minutes.",
    )
    against: tuple[ReuseSetup, ...] = _comparison(
        (ReuseSetup.KVFERRY, ReuseSetup.MOONCAKE, ReuseSetup.LMCACHE, ReuseSetup.OFFLOADING),
        "Stores to compare with none, which always runs. mooncake: Mooncake Store. lmcache: LMCache, whose server copies the KV. "
        "lmcache-engine: the engine copies it. offloading: vLLM's offloading connector. kvferry-control: a second copy of "
        "kvferry, which shows the noise.",
        some_of(*ReuseSetup),
        metavar="SETUP",
    )
    oversubscription: int = _comparison(4, "The sessions' KV as a multiple of an engine's KV cache.", positive=True)
    store_bytes: int = _comparison(0, "Host memory of each store.", parse_size, default_text="1.5 times the sessions' KV")
    block_tokens: int = _comparison(32, "Tokens per KV block of the engines, and per chunk of the stores.", positive=True)
    vllm_args: str = _comparison(
        "", "Extra arguments for every vLLM server, quoted as for a shell.", lambda text: shlex.join(shlex.split(text))
    )
    plot: Path | None = option(None, "Write a TTFT chart to this .png, .svg or .pdf file.", group="output", metavar="FILE")
    json: bool = option(False, "Print the results as JSON.", group="output")

    def warnings(self) -> Iterator[str]:
        yield from UpConfig.warnings(self)
        if self.engine is Engine.VLLM:
            yield from self._ignored("with --engine vllm", *_REFERENCE_OPTIONS)
        else:
            yield from self._ignored("without --engine vllm", *_VLLM_OPTIONS)
