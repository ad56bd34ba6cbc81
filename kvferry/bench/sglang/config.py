"""Options of ``kvferry bench sglang``."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from functools import partial

from kvferry.common.options import option, some_of
from kvferry.config import UpConfig

_workload = partial(option, group="workload", positive=True)


class TransferBackend(Enum):
    MOONCAKE_TCP = "mooncake_tcp"
    KVFERRY = "kvferry"
    KVFERRY_CONTROL = "kvferry-control"


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchSglangConfig(UpConfig):
    """Compare SGLang's transfer backends behind the same router. kvferry uses TCP too, unless --path selects other paths."""

    against: tuple[TransferBackend, ...] = option(
        (TransferBackend.MOONCAKE_TCP, TransferBackend.KVFERRY),
        "Transfer backends to compare. kvferry-control is a second copy of kvferry, which shows the noise.",
        some_of(*TransferBackend),
        group="comparison",
        metavar="BACKEND",
    )
    sglang_args: str = option(
        "",
        "Extra arguments for every SGLang server, quoted as for a shell.",
        lambda text: shlex.join(shlex.split(text)),
        group="comparison",
    )
    rounds: int = _workload(5, "Number of rounds. Each backend runs once per round.")
    prompts: int = _workload(8, "Requests per round.")
    input_tokens: int = _workload(512, "Tokens per prompt.")
    output_tokens: int = _workload(8, "Tokens per completion. At least 2.")
    concurrency: int = _workload(2, "Maximum number of requests in flight.")
    json: bool = option(False, "Print the results as JSON.", group="output")

    def warnings(self) -> Iterator[str]:
        yield from UpConfig.warnings(self)
        yield from self._ignored("in this benchmark", "port", "prefill_block_tokens", "decode_block_tokens", "chunk_tokens")
