"""Options of ``kvferry bench turns``."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from functools import partial
from pathlib import Path

from kvferry.common.options import option, some_of
from kvferry.common.values import file_path, list_of, parse_count, parse_duration, parse_enum, parse_size
from kvferry.config import Common, Engine
from kvferry.config.common import dtype_option, model_name_option, pool_bytes_option

_comparison = partial(option, group="comparison")
_workload = partial(option, group="workload")


class Setup(Enum):
    SINGLE = "single"
    KVFERRY = "kvferry"
    PEER = "peer"


class Api(Enum):
    """An API and the form in which it receives the conversation."""

    CHAT = "chat"
    MESSAGES = "messages"
    RESPONSES = "responses"
    TEXT = "text"
    IDS = "ids"
    CHAT_TOOLS = "chat-tools"
    MESSAGES_TOOLS = "messages-tools"
    RESPONSES_TOOLS = "responses-tools"

    @property
    def has_tools(self) -> bool:
        return self.value.endswith("-tools")


class DecodeCache(Enum):
    """Whether the decode instance still has the conversation's prefix."""

    WARM = "warm"
    COLD = "cold"


def _parse_arguments(text: str) -> str:
    return shlex.join(shlex.split(text))


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchTurnsConfig(Common):
    """Time the turns of a long cached conversation on one engine, on kvferry and on the engine's own disaggregation."""

    engine: Engine = _comparison(
        Engine.VLLM,
        "Inference engine, installed in the same environment.",
        lambda text: parse_enum(text, (Engine.VLLM, Engine.SGLANG)),
        metavar="{vllm,sglang}",
    )
    against: tuple[Setup, ...] = _comparison(
        tuple(Setup),
        "Setups to compare. single: one engine without a router. peer: tuned NIXL behind vllm-router, or Mooncake behind "
        "sglang-router.",
        some_of(*Setup),
        metavar="SETUP",
    )
    prefill: int = _comparison(
        1,
        "Number of kvferry's prefill instances. With more than one, its router looks up where each prompt is cached.",
        positive=True,
    )
    fastokens: bool = _comparison(False, "Have every engine tokenize with the fastokens library.")
    vllm_args: str = _comparison("", "Extra arguments for every vLLM server, quoted as for a shell.", _parse_arguments)
    sglang_args: str = _comparison("", "Extra arguments for every SGLang server, quoted as for a shell.", _parse_arguments)
    model: str = model_name_option()
    dtype: str = dtype_option()
    pool_bytes: int = pool_bytes_option()
    store_bytes: int = option(
        1 << 28, "Size of kvferry's store for each prefill rank. 0 disables it.", parse_size, group="memory"
    )
    apis: tuple[Api, ...] = _workload(
        tuple(Api),
        "APIs to measure. text and ids are completions, but SGLang gets ids at /generate. "
        "With -tools, requests have tool definitions, calls and results.",
        some_of(*Api),
        metavar="API",
    )
    cached_tokens: tuple[int, ...] = _workload(
        (10_000, 100_000), "Lengths of the conversation so far.", list_of(parse_count), metavar="N", positive=True
    )
    decode_cache: tuple[DecodeCache, ...] = _workload(
        tuple(DecodeCache),
        "warm: the decode instance has the prefix. cold: its cache is emptied before each turn.",
        some_of(*DecodeCache),
        metavar="STATE",
    )
    new_tokens: int = _workload(2000, "Tokens that each turn adds. At least 128.")
    turns: int = _workload(8, "Timed turns for each case and setup. A confidence interval needs 6.", positive=True)
    tpot_seconds: float = _workload(60.0, "How long to measure the time per output token. 0 skips that.", parse_duration)
    json_file: Path | None = option(
        None, "Also write the results and every turn to this file, as JSON.", file_path, group="output", metavar="FILE"
    )
    run_dir: Path | None = option(
        None, "Directory for logs. By default, a temporary directory that is removed on exit.", group="output", metavar="DIR"
    )

    def warnings(self) -> Iterator[str]:
        unused = "sglang_args" if self.engine is Engine.VLLM else "vllm_args"
        yield from self._ignored(f"with --engine {self.engine.value}", unused)
