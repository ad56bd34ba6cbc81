"""Options of ``kvferry status``."""

from __future__ import annotations

from dataclasses import dataclass

from kvferry.common.options import option
from kvferry.config.admin import AdminClientOptions, router_option


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class StatusConfig(AdminClientOptions):
    """Show a fleet's models, instances, traffic and errors, and what needs attention. Exits with 1 if something is wrong."""

    router: str = router_option("Any router of the fleet.")
    json: bool = option(False, "Print the result as JSON, with every instance and error.")
