"""Prints the results on shaped links."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from rich import box
from rich.table import Table

from kvferry.common.terminal import create_console
from tests.benchmarks.network.calibration import NUM_FLOWS
from tests.benchmarks.network.runner import LinkResult

_FILE_WIDTH = 130


def show(results: Sequence[LinkResult]) -> None:
    console = create_console(piped_width=_FILE_WIDTH)
    console.print(_tabulate_sockets(results))
    console.print(_tabulate_handoffs(results))
    for result in results:
        for contender, why in result.errors.items():
            console.print(f"{contender} failed on the {result.link} link: {why}", style="red", soft_wrap=True)


def _tabulate_sockets(results: Sequence[LinkResult]) -> Table:
    title = f"Bare sockets on links of {results[0].rate * 8 / 1e9:g} Gbit/s"
    table = _create_table(title, "round trip ms", "filled by one flow", f"by {NUM_FLOWS} flows")
    for result in results:
        sockets = result.sockets
        table.add_row(
            result.link, f"{sockets.round_trip_ms:.2f}", f"{sockets.one_flow_share:.1%}", f"{sockets.many_flows_share:.1%}"
        )
    return table


def _tabulate_handoffs(results: Sequence[LinkResult]) -> Table:
    headers = ("contender", "link filled", "in round 1", "mean s", "÷ best order", "short wait ms")
    table = _create_table("Concurrent hand-offs, verified; medians over rounds", *headers)
    for result in results:
        for contender, rounds in result.rounds.items():
            table.add_row(
                result.link,
                contender,
                f"{median(each.link_share for each in rounds):.0%}",
                f"{rounds[0].link_share:.0%}",
                f"{median(each.mean_seconds for each in rounds):.2f}",
                f"{median(each.ratio_to_best for each in rounds):.2f}",
                f"{median(each.short_wait_ms for each in rounds):.0f}",
            )
    return table


def _create_table(title: str, *headers: str) -> Table:
    return Table("link", *headers, title=title, title_justify="left", box=box.SIMPLE_HEAD)
