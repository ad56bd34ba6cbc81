"""Options of ``kvferry bench directory``."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from kvferry.common.options import option
from kvferry.common.values import name_list, parse_choice
from kvferry.config import Common

BACKENDS = ("embedded", "grpc", "redis")
"""The directory backends that the benchmark starts itself."""

_workload = partial(option, group="workload")


def _parse_backends(text: str) -> tuple[str, ...]:
    """Parse a list of backend names and Redis URLs.

    A URL may contain commas, in its host list or password, so it extends to the next backend name or URL.
    """
    backends: list[str] = []
    for item in name_list(text):
        try:
            backends.append(item if "://" in item else parse_choice(item, BACKENDS))
        except ValueError as error:
            if not backends or backends[-1] in BACKENDS:
                raise ValueError(f"{error}, or a redis:// URL") from None
            backends[-1] += f",{item}"
    return tuple(backends)


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchDirectoryConfig(Common):
    """Measure the lookup latency, memory use and resync time of the placement directory."""

    against: tuple[str, ...] = option(
        BACKENDS,
        "Backends to measure. embedded: in this process. grpc: in a temporary router. redis: in a temporary redis-server. "
        "A redis:// URL selects an existing server, which must have no other users.",
        _parse_backends,
        group="comparison",
        metavar="BACKEND",
    )
    blocks: int = _workload(1_000_000, "Total number of stored blocks.")
    nodes: int = _workload(100, "Number of nodes that the blocks are spread over.", positive=True)
    json: bool = option(False, "Print the results as JSON.", group="output")
