"""Options of the commands that call a router's admin API."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from kvferry.common.options import option
from kvferry.config.mtls import MtlsOptions


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class AdminClientOptions(MtlsOptions):
    """Credentials for the router's HTTP port."""

    admin_key_file: Path | None = option(
        None,
        "File with the router's admin key. The router then runs the command, so only its HTTP port must be reachable.",
        group="security",
        metavar="FILE",
    )
    admin_key: str = option(
        "", "As --admin-key-file, but the key itself. Use the variable, because ps shows flags.", group="security", secret=True
    )
    http_ca_file: Path | None = option(
        None,
        "PEM certificates that an https:// router is verified against, instead of the system's.",
        group="security",
        metavar="FILE",
    )
