"""Validates the options, measures each link and prints the results."""

import json
from dataclasses import asdict

from rich.console import Console
from rich.progress import track

from kvferry.bench.handoff.command import check_contenders
from kvferry.bench.validation import require_memory, require_values
from kvferry.common.priority import go_first
from tests.benchmarks.network import report, runner


def run(config):
    require_values(links=config.links, models=config.models)
    check_contenders(config)
    jobs = runner.plan_jobs(config)
    require_memory(runner.estimate_pool_bytes(config, jobs), "Lower --link-rate.")
    go_first()
    progress = track(config.links, "measuring", console=Console(stderr=True), transient=True, auto_refresh=False)
    results = [runner.measure(config, link, jobs) for link in progress]
    if config.json:
        print(json.dumps({"handoffs": [job._asdict() for job in jobs], "links": results}, default=asdict))
    else:
        report.show(results)
    return 0
