"""Options of ``kvferry bench directory``."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from kvferry.config import Common
from kvferry.options import option
from kvferry.values import (
    list_of,
    parse_choice,
)

__all__ = ["BACKENDS", "BenchDirectoryConfig"]

BACKENDS = ("embedded", "grpc", "redis")
"""The directory backends that the benchmark starts itself."""

_workload = partial(option, group="workload")


def _parse_backend(text: str) -> str:
    """Parse a backend name or a Redis URL, which the Redis client validates later."""
    if "://" in text:
        return text
    try:
        return parse_choice(text, BACKENDS)
    except ValueError as error:
        raise ValueError(f"{error}, or a redis:// URL") from None


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchDirectoryConfig(Common):
    """Measure the lookup latency, memory use and resync time of the placement directory."""

    against: tuple[str, ...] = option(
        BACKENDS,
        "Backends to measure. embedded: in this process. grpc: in a temporary router. redis: in a temporary redis-server. "
        "A redis:// URL selects an existing server, which must have no other users.",
        list_of(_parse_backend),
        group="comparison",
        metavar="BACKEND",
    )
    blocks: int = _workload(1_000_000, "Total number of stored blocks.")
    nodes: int = _workload(100, "Number of nodes that the blocks are spread over.", positive=True)
    json: bool = option(False, "Print the results as JSON.", group="output")
