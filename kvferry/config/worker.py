"""Options of ``kvferry worker``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import MISSING, dataclass
from pathlib import Path

from kvferry.common import values
from kvferry.config.common import (
    advertise_option,
    chunk_tokens_option,
    cluster_option,
    context_option,
    dtype_option,
    model_name_option,
    model_option,
    network_option,
)
from kvferry.config.mtls import MtlsOptions
from kvferry.types import Role


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class WorkerConfig(MtlsOptions):
    """Run the reference PyTorch engine, attached to a sidecar on the same host."""

    role: Role = cluster_option(MISSING, "Which phases of a request this worker runs.", metavar="{prefill,decode,both}")
    model: str = model_name_option()
    socket_dir: Path = cluster_option(MISSING, "The --socket-dir of this worker's sidecar.", metavar="DIR")
    listen: str = network_option(
        "127.0.0.1:0", "Address of the worker's HTTP API, for routers. Port 0 selects a free port.", values.parse_address
    )
    advertise: str = advertise_option()
    threads: int = model_option(
        1, "Number of PyTorch threads. More than one helps only if the host has idle cores.", positive=True
    )
    dtype: str = dtype_option()
    block_tokens: int = model_option(16, "Tokens per block in the KV store.", positive=True)
    chunk_tokens: int = chunk_tokens_option()
    max_sequences: int = model_option(64, "Maximum number of sequences per step.", positive=True)
    context: int = context_option()

    def warnings(self) -> Iterator[str]:
        if self.role is Role.STORE:
            yield "a worker with --role store serves no requests"
