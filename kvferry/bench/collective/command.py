"""The entry point of each rank. Rank 0 reports."""

from __future__ import annotations

import json
from dataclasses import asdict
from importlib.util import find_spec

from kvferry.bench.collective.config import BenchCollectiveConfig
from kvferry.bench.collective.report import format_lines, plot
from kvferry.bench.validation import require_at_least, require_values
from kvferry.common.charts import check_plot_file
from kvferry.errors import ConfigError, InternalError, PeerUnavailableError


def run(config: BenchCollectiveConfig) -> int:
    """Run the benchmark. After the report, rank 0 raises InternalError if a collective gave a wrong result."""
    require_values(collectives=config.collectives, sizes=config.sizes, kv_rates=config.kv_rates)
    require_at_least(config.top_k, experts=config.experts)
    if find_spec("torch") is None:
        raise ConfigError("bench collective needs torch", hint="Install it: pip install 'kvferry[worker]'.")
    from kvferry.bench.collective.group import join_group
    from kvferry.bench.collective.runner import measure

    try:
        with join_group(config.backend, config.timeout) as group:
            if config.plot and group.rank == 0:
                check_plot_file(config.plot)
            results = measure(config, group)
    except RuntimeError as error:  # torch has no narrower type for a lost rank, a timeout or a failed allocation.
        hint = "Check the other ranks' output, the free memory, and GLOO_SOCKET_IFNAME or NCCL_SOCKET_IFNAME."
        raise PeerUnavailableError("a collective failed", why=str(error), hint=hint) from error
    if group.rank == 0:
        print(json.dumps(asdict(results)) if config.json else "\n".join(format_lines(results)), flush=True)
        if config.plot:
            plot(config.plot, results)
        if num_wrong := sum(row.wrong for series in results.series for row in series.rows):
            raise InternalError(f"the collectives produced {num_wrong} wrong elements", hint="Check the NICs, cables and GPUs.")
    return 0
