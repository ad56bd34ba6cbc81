"""Formats a snapshot for a terminal. A large fleet still fits on a screen or two."""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Console

from kvferry.cli.blocks.tables import ago, new_table
from kvferry.cli.fleet_status.caches import print_caches
from kvferry.cli.fleet_status.snapshot import Snapshot
from kvferry.common.terminal import styled
from kvferry.common.values import format_count
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.latency import Histogram

_MAX_ROWS = 20
_MAX_NAMES = 3
_OBSERVING = (
    "This router answers every request with 503, because no engine has announced a URL to it. If it should serve them, "
    "set each sidecar's engine_url, or list the engines in --prefill and --decode."
)


def print_snapshot(console: Console, snapshot: Snapshot) -> None:
    _print_headline(console, snapshot)
    _print_instances(console, snapshot.instances)
    _print_features_off(console, snapshot.instances)
    _print_traffic(console, snapshot.traffic)
    _print_errors(console, snapshot.traffic.errors)
    print_caches(console, snapshot.savings)
    _print_warnings(console, snapshot)


def _print_headline(console: Console, snapshot: Snapshot) -> None:
    num_ready = sum(instance.state == "ready" for instance in snapshot.instances)
    instances = format_count(len(snapshot.instances), "instance")
    requests = format_count(snapshot.cluster.num_requests_running, "request")
    health = styled(f"{snapshot.health.value}:", "bold green" if snapshot.health.is_good else "bold red")
    console.print(health, f"{num_ready} of {instances} ready, {requests} running")
    if snapshot.cluster.whole and not (snapshot.cluster.serving or snapshot.cluster.ready):
        console.print(_OBSERVING)


def _print_instances(console: Console, instances: Sequence[pb.Instance]) -> None:
    if not instances:
        return
    ordered = sorted(instances, key=lambda each: (each.state == "ready", each.model, each.name))
    table = new_table("instance", "model", "engine", "role", "state", "requests", right=("requests",))
    for each in ordered[:_MAX_ROWS]:
        role = f"{each.role}, now {each.duty}" if each.duty else each.role
        state = styled(each.state.replace("_", " "), "" if each.state == "ready" else "red")
        table.add_row(each.name, each.model, each.engine, role, state, str(each.num_requests))
    console.print("", table)
    _note_omitted(console, len(instances))


def _print_features_off(console: Console, instances: Sequence[pb.Instance]) -> None:
    """Print one row for all instances that run without the same features."""
    groups: dict[str, list[str]] = {}
    for instance in sorted(instances, key=lambda each: each.name):
        if features := sorted({each.feature for each in instance.features_off}):
            groups.setdefault(", ".join(features), []).append(instance.name)
    if not groups:
        return
    table = new_table("instances", "features off")
    for features_off, names in list(groups.items())[:_MAX_ROWS]:
        label = ", ".join(names[:_MAX_NAMES])
        if len(names) > _MAX_NAMES:
            label += f" and {len(names) - _MAX_NAMES} more"
        table.add_row(label, features_off)
    console.print("", table)
    _note_omitted(console, len(groups))


def _print_traffic(console: Console, traffic: pb.GetTimeSeriesResponse) -> None:
    console.print()
    console.print(styled(f"Traffic in the last {ago(traffic.covered_seconds)}", "bold"))
    counts = "requests", "failed", "queued now"
    table = new_table("model", *counts, right=counts)
    for each in traffic.models:
        table.add_row(each.model, str(each.num_requests), str(each.num_failed), str(each.num_queued))
    console.print(table if traffic.models else "The router reports none by model.")
    for name, totals in (("TTFT", traffic.latency.ttft), ("TPOT", traffic.latency.tpot)):
        histogram = Histogram(dict(totals.buckets))
        median = histogram.find_quantile(0.5)
        tail = histogram.find_quantile(0.99)
        if median and tail:
            console.print(f"{name}: median {1e3 * median:,.0f} ms, p99 {1e3 * tail:,.0f} ms")
    for path in traffic.slow_paths:
        if path.metric == "exact_routing_fallbacks":  # The others cost time, but no hits.
            console.print(f"{path.title}: {format_count(path.num_requests, 'request')}, because {path.description or path.cause}")


def _print_errors(console: Console, errors: Sequence[pb.ErrorCount]) -> None:
    if not errors:
        return
    table = new_table("errors", "status", "model", "latest message", right=("errors",))
    for each in errors[:_MAX_ROWS]:
        table.add_row(str(each.num_requests), str(each.failure.status), each.model, each.failure.message or each.outcome)
    console.print("", table)
    _note_omitted(console, len(errors))


def _print_warnings(console: Console, snapshot: Snapshot) -> None:
    lines = [styled(each.message, "red" if each.severity == "error" else "") for each in snapshot.cluster.warnings]
    lines.extend(map(styled, snapshot.traffic.advice))
    # The router warns of every instance that is not ready, unless it is still loading.
    warned = {each.instance for each in snapshot.cluster.warnings}
    loading = [each for each in snapshot.instances if each.state != "ready" and each.name not in warned]
    lines.extend(styled(f"{each.name} is not ready yet: {each.cause}".removesuffix(": ")) for each in loading)
    console.print()
    console.print(styled("Needs attention", "bold") if lines else "Nothing needs attention.")
    for line in lines[:_MAX_ROWS]:
        console.print("-", line)
    _note_omitted(console, len(lines))


def _note_omitted(console: Console, num_rows: int) -> None:
    if num_rows > _MAX_ROWS:
        console.print(f"--json lists {num_rows - _MAX_ROWS} more.")
