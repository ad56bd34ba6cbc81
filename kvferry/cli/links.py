"""``kvferry links``: the bandwidth and latency matrix of each rail, and link incidents."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Sequence

from google.protobuf.json_format import MessageToDict
from rich.console import Console
from rich.text import Text

from kvferry import security
from kvferry.cli.admin_client import AdminClient, RouterApi
from kvferry.cli.blocks.tables import ago, new_console, new_table
from kvferry.clock import SystemClock
from kvferry.common.protocol.links import format_rate
from kvferry.common.terminal import join_lines, styled
from kvferry.common.values import format_count
from kvferry.config.links import LinksConfig
from kvferry.errors import PeerUnavailableError
from kvferry.launch.status import EXIT_FAILED
from kvferry.proto import admin_pb2 as pb
from kvferry.proto.codec.channels import Channels
from kvferry.router.admin.control.fleet import Fleet
from kvferry.router.admin.control.links import probe_links
from kvferry.router.links.monitor import LinkMonitor
from kvferry.router.links.tracker import LinkTracker

_MAX_CLOSED_INCIDENTS = 5
_MIN_COLUMN_WIDTH = 12
_STYLES = {"degraded": "bold red", "suspect": "yellow", "busy": "cyan"}


def run(config: LinksConfig) -> int:
    """Print the matrix. Return 1 if an incident is open, or if a probe or a sidecar has failed."""
    security.configure(config.mtls_dir)
    matrix = asyncio.run(_fetch(config))
    if config.json:
        print(json.dumps(MessageToDict(matrix, always_print_fields_with_no_presence=True, preserving_proto_field_name=True)))
    else:
        print_matrix(new_console(), matrix)
    is_faulty = any(each.state == "open" for each in matrix.incidents) or any(each.error for each in matrix.links)
    return EXIT_FAILED if is_faulty or matrix.failures else 0


async def _fetch(config: LinksConfig) -> pb.LinkMatrix:
    router = RouterApi(config.router, config)
    request = pb.ProbeLinksRequest(
        instances=config.node, max_instances=min(config.sample, 1000), num_peers=min(config.peers, 1000)
    )
    if config.daemon:
        return await _probe_directly(router, config.daemon, request)
    client = AdminClient(router.send)
    selection = pb.GetLinksRequest(instances=config.node, max_instances=request.max_instances)
    known = (await client.call(selection, pb.GetLinksResponse)).matrix
    if (known.links and not config.probe) or len(known.instances) < 2:
        return known
    if await router.decides_access():
        return (await client.call(request, pb.ProbeLinksResponse)).matrix
    targets = await router.list_targets()
    request.ClearField("instances")
    request.max_instances = len(known.instances)
    measured = await _probe_directly(router, [targets[name] for name in known.instances if name in targets], request)
    matrix = (await client.call(selection, pb.GetLinksResponse)).matrix
    for name in ("instances", "links", "failures"):
        del getattr(matrix, name)[:]
        getattr(matrix, name).extend(getattr(measured, name))
    return matrix


async def _probe_directly(router: RouterApi, targets: Sequence[str], request: pb.ProbeLinksRequest) -> pb.LinkMatrix:
    """Run a router's monitor in this process, for one round of probes."""
    router.obtain_certificate()
    channels = Channels(SystemClock(), float("inf"))
    try:
        fleet = Fleet(channels, dict, router.tokenize)
        pools = await asyncio.gather(*(fleet.fetch_pool(each, each) for each in targets))
        failures = [pb.InstanceFailure(instance=each.control, error=str(each.error)) for each in pools if each.error]
        if not (nodes := [each.status.info for each in pools if each.status]) and failures:
            hint = (
                "Check --mtls-dir, and that this is the sidecar's --listen address and not its data port. "
                "With --router and --admin-key-file, the router runs the probes instead."
            )
            raise PeerUnavailableError(f"cannot reach a sidecar at {failures[0].instance}", why=failures[0].error, hint=hint)
        monitor = LinkMonitor(LinkTracker(0, steers=False), lambda: nodes, channels, SystemClock())
        polling = asyncio.create_task(monitor.run())
        try:
            matrix = (await probe_links(monitor, request)).matrix
        finally:
            polling.cancel()
            await asyncio.wait([polling])
        matrix.failures.extend(failures)
        return matrix
    finally:
        await channels.close()


def print_matrix(console: Console, matrix: pb.LinkMatrix) -> None:
    for rail in sorted({link.rail for link in matrix.links}):
        console.print(styled(f"{rail}: bandwidth and round-trip time", "bold"))
        _print_rail(console, [link for link in matrix.links if link.rail == rail])
    if matrix.num_instances < 2:
        console.print(
            f"Links need two sidecars, but found {matrix.num_instances}. Start more with --directory, or list them in --daemon."
        )
    elif len(matrix.instances) < matrix.num_instances:
        console.print(
            f"Showing {len(matrix.instances)} of {format_count(matrix.num_instances, 'sidecar')}. Select others with --node."
        )
    for link in matrix.links:
        if link.error:
            console.print(styled(f"{link.sender} → {link.receiver} on {link.rail}: {link.error}", "red"))
    for failure in matrix.failures:
        console.print(styled(f"{failure.instance}: {failure.error}", "red"))
    num_open = sum(each.state == "open" for each in matrix.incidents)
    if matrix.probe_interval_seconds and not num_open:
        console.print("No open incidents.")
    for each in matrix.incidents[: num_open + _MAX_CLOSED_INCIDENTS]:
        age = ago(max(0.0, time.time() - (each.end_time or each.time)))
        if each.state == "open":
            console.print(styled(f"Incident {each.id}, open for {age}: {each.summary}", "bold red"))
            console.print(join_lines(f"  {line}" for line in each.evidence))
        else:
            console.print(styled(f"Incident {each.id}, {each.state} {age} ago: {each.summary}"))


def _print_rail(console: Console, links: Sequence[pb.RailLink]) -> None:
    """Print senders as rows and receivers as columns, in as many tables as the width requires."""
    cells = {(link.sender, link.receiver): _format_cell(link) for link in links}
    senders, receivers = (sorted(set(names)) for names in zip(*cells, strict=True))
    width = 2 + max(_MIN_COLUMN_WIDTH, *map(len, (*senders, *receivers)), *map(len, cells.values()))
    num_columns = max(1, console.width // width - 1)
    for first in range(0, len(receivers), num_columns):
        table = new_table("from \\ to")
        columns = receivers[first : first + num_columns]
        for name in columns:
            table.add_column(styled(name), justify="right", overflow="fold")
        for sender in senders:
            if any((sender, name) in cells for name in columns):
                table.add_row(styled(sender), *(cells.get((sender, name), "-") for name in columns))
        console.print(table, "")


def _format_cell(link: pb.RailLink) -> Text:
    micros = link.latency_seconds * 1e6
    latency = f"{micros:.0f} µs" if micros < 1000 else f"{micros / 1000:.1f} ms"
    value = "failed" if link.error else f"{format_rate(link.bytes_per_second)} {latency:>7}"
    note = "avoided" if link.avoided else "" if link.state == "healthy" else link.state
    return styled(f"({note}) {value}" if note else value, _STYLES.get(link.state, ""))
