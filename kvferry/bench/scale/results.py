"""The results of ``kvferry bench scale``, and their projection to a real size. Pure (no I/O)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import linear_regression, median, quantiles

HOST_BYTES = 10**12
HOST_BLOCKS = 1 << 22
NUM_HOSTS = 100


@dataclass(frozen=True, slots=True)
class Cost:
    """What one operation has cost. The sidecars' CPU times are added, and the longer of their stalls counts.

    ``noise_seconds`` is how much ``seconds`` varies by chance, such as with the phase of a timer.
    """

    seconds: float
    sidecar_cpu_seconds: float
    router_cpu_seconds: float
    sidecar_stall_seconds: float
    router_stall_seconds: float
    noise_seconds: float = 0.0


@dataclass(slots=True)
class SizeResult:
    """The results for one size of store.

    Attributes:
        costs: By operation, in the order in which they ran.
        stored_blocks: How many blocks the store held when it was full.
        directory_bytes: How much the router's memory grew while the store was filled.
        report_bytes: The traffic with the directory meanwhile.
        resync_bytes: The traffic with the directory during the resynchronization.
    """

    store_bytes: int
    blocks: int
    costs: dict[str, Cost] = field(default_factory=dict)
    stored_blocks: int = 0
    migrated_blocks: int = 0
    directory_bytes: int = 0
    report_bytes: int = 0
    resync_bytes: int = 0


def summarize(rounds: Sequence[Cost]) -> Cost:
    """Return the median times and the longest stalls of an operation's rounds. The noise is their interquartile range."""
    if len(rounds) == 1:
        return rounds[0]
    lower, _, upper = quantiles((each.seconds for each in rounds), method="inclusive")
    return Cost(
        median(each.seconds for each in rounds),
        median(each.sidecar_cpu_seconds for each in rounds),
        median(each.router_cpu_seconds for each in rounds),
        max(each.sidecar_stall_seconds for each in rounds),
        max(each.router_stall_seconds for each in rounds),
        upper - lower,
    )


def project_seconds(by_size: Mapping[int, SizeResult], size: int) -> dict[str, float]:
    """Return the time of each operation at ``size``, which has the unit of the keys of ``by_size``. It takes two sizes.

    A projection would multiply noise by a hundred or more, so growth within the noise of its two ends counts as none.
    """
    if len(by_size) < 2:
        return {}
    largest = max(by_size)
    projected = {}
    for name, cost in by_size[largest].costs.items():
        smallest = by_size[min(by_size)].costs[name]
        has_grown = cost.seconds - smallest.seconds > cost.noise_seconds + smallest.noise_seconds
        slope = _fit_slope({each: result.costs[name].seconds for each, result in by_size.items()}) if has_grown else 0.0
        projected[name] = cost.seconds + slope * (size - largest)
    return projected


def project_directory(results: Sequence[SizeResult]) -> dict[str, float]:
    """Return the directory's memory and traffic per block, and for a fleet of full stores. It takes two sizes.

    The slope between the sizes leaves out what does not depend on the number of blocks.
    """
    by_blocks = {each.stored_blocks: each for each in results}
    if len(by_blocks) < 2:
        return {}
    memory = _fit_slope({blocks: each.directory_bytes for blocks, each in by_blocks.items()})
    reports = _fit_slope({blocks: each.report_bytes for blocks, each in by_blocks.items()})
    resync = _fit_slope({blocks: each.resync_bytes for blocks, each in by_blocks.items()})
    return {
        "memory_bytes_per_block": memory,
        "report_bytes_per_block": reports,
        "resync_bytes_per_block": resync,
        "fleet_memory_bytes": memory * HOST_BLOCKS * NUM_HOSTS,
        "fleet_resync_bytes": resync * HOST_BLOCKS * NUM_HOSTS,
    }


def _fit_slope(points: Mapping[int, float]) -> float:
    """Return the least-squares slope. A negative one can only be noise, and counts as 0."""
    return max(0.0, linear_regression(list(points), list(points.values())).slope)
