"""The doctor's check of ``--mtls-dir`` or the join token."""

from __future__ import annotations

import os
from pathlib import Path

from kvferry import security
from kvferry.cli.checks.row import CheckState, Row, missing
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.security.credentials import install
from kvferry.security.exposure import format_time, list_certificate_warnings
from kvferry.security.joining import join
from kvferry.security.tokens import read_token

__all__ = ["examine"]

_WHAT = "mTLS"
_HINT = "Set KVFERRY_TOKEN or --mtls-dir. The HTTP API also needs --http-cert-file and --api-keys-file."


def examine(directory: Path | None, addresses: list[str]) -> Row:
    """Load the credentials for the other checks and describe them. Without any, report the non-loopback ``addresses``."""
    try:
        security.configure(directory)
        if directory is None and (token := read_token(os.environ)):
            install(join(token))
    except (ConfigError, PeerUnavailableError) as error:
        return missing(_WHAT, error, needed=True)
    if (credentials := security.get_credentials()) is not None:
        bundle = credentials.get()
        why = f"{bundle.principal.name} has {bundle.principal.describe_roles()} until {format_time(bundle.expires_at)}"
        return Row(_WHAT, CheckState.OK, why, " ".join(list_certificate_warnings(credentials)), needed=True)
    is_exposed = any(address and not security.is_loopback(address) for address in addresses)
    why = "any host that reaches the cluster can control it and read or inject KV" if is_exposed else "keep listeners on loopback"
    return Row(_WHAT, CheckState.MISSING, f"off, so {why}", _HINT)
