"""The doctor's check of ``--mtls-dir``, the join token or the state directory."""

from __future__ import annotations

import os
from pathlib import Path

from kvferry import security
from kvferry.cli.checks.row import CheckState, Row, missing
from kvferry.common.options import is_insecure
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.security.credentials import install
from kvferry.security.exposure import format_time, list_certificate_warnings
from kvferry.security.joining import join
from kvferry.security.members import use_local_credentials
from kvferry.security.tokens import REMEDIES, read_token

_WHAT = "mTLS"


def examine(mtls_dir: Path | None, *, has_other_hosts: bool) -> Row:
    """Load the credentials for the other checks and describe them. Other hosts would not accept the state directory's CA."""
    try:
        security.configure(mtls_dir)
        if mtls_dir is None and (token := read_token(os.environ)):
            install(join(token))
        if not has_other_hosts:
            use_local_credentials(security.PeerRole.SIDECAR, may_be_alone=True)
    except (ConfigError, PeerUnavailableError) as error:
        return missing(_WHAT, error, needed=True)
    if (credentials := security.get_credentials()) is not None:
        bundle = credentials.get()
        why = f"{bundle.principal.name} has {bundle.principal.describe_roles()} until {format_time(bundle.expires_at)}"
        return Row(_WHAT, CheckState.OK, why, " ".join(list_certificate_warnings(credentials)), needed=True)
    if is_insecure():
        return Row(_WHAT, CheckState.MISSING, "off, so any peer can read or inject KV", "Unset KVFERRY_INSECURE.")
    return Row(_WHAT, CheckState.MISSING, "no token, which sidecars need to work with other hosts", REMEDIES)
