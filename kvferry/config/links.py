"""Options of ``kvferry links``."""

from __future__ import annotations

from dataclasses import dataclass

from kvferry.common import values
from kvferry.common.options import option
from kvferry.config.admin import AdminClientOptions, router_option


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class LinksConfig(AdminClientOptions):
    """Show the bandwidth and latency between sidecars on each rail, and link incidents. Exits with 1 if a link is faulty."""

    router: str = router_option("Router whose sidecars and measurements to show.")
    daemon: tuple[str, ...] = option(
        (),
        "Control addresses of the sidecars to probe, instead of those that the router lists.",
        values.list_of(values.parse_target),
        metavar="HOST:PORT",
    )
    node: tuple[str, ...] = option(
        (),
        "Sidecars to show. A single one is shown with its peers.",
        values.list_of(values.parse_name),
        variable="LINKS_NODE",
        metavar="NAME",
    )
    probe: bool = option(False, "Measure now. This is the default if the router has no measurements.")
    peers: int = option(7, "Number of peers that each sidecar probes with --probe, up to 16.", positive=True)
    sample: int = option(16, "Number of sidecars to show from a larger fleet, up to 64. Faulty ones come first.", positive=True)
    json: bool = option(False, "Print the result as JSON.")
