"""Options of the commands that call a router's admin API."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from kvferry.common.options import option
from kvferry.common.values import parse_url
from kvferry.config.common import UNSET_ROUTER
from kvferry.config.mtls import MtlsOptions

_KEY_MARKER = re.compile(r"(\\?#|%23|(?<=/admin)/?)key(\\?=|%3D)", re.IGNORECASE)  # The link may be escaped or mistyped.


def router_option(help_text: str, **settings: Any) -> Any:
    """Declare ``--router``, which also takes a link to the router's dashboard."""
    default_text = f"this host's router, else {UNSET_ROUTER}"
    return option(UNSET_ROUTER, help_text, _parse_link, metavar="URL", default_text=default_text, **settings)


def split_link(link: str) -> tuple[str, str]:
    """Return the router's base URL in a value of ``--router``, and the key in it or an empty string."""
    url, _, key = link.partition("#key=")
    return url.removesuffix("/admin"), unquote(key)


def _parse_link(text: str) -> str:
    text = _KEY_MARKER.sub("#key=", text, count=1)
    url, _, fragment = text.strip().partition("#")
    if fragment.startswith("key="):
        return f"{parse_url(url)}#{fragment}"
    is_view = fragment.startswith("/")
    return parse_url(url if is_view else text)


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
