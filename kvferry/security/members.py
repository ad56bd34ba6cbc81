"""Chooses the credentials of a sidecar, or of an engine that talks to other sidecars itself."""

from __future__ import annotations

import os
from pathlib import Path

from kvferry.security.credentials import configure, get_credentials, install
from kvferry.security.joining import join_and_renew
from kvferry.security.roles import PeerRole
from kvferry.security.tokens import read_token


async def configure_member(mtls_dir: Path | None) -> None:
    """Turn on mTLS with the files in ``mtls_dir``, or else with ``KVFERRY_TOKEN``, for which this waits until a router runs.

    Without either, nothing changes. Raises ConfigError if the files or the token are not valid.
    """
    configure(mtls_dir, PeerRole.SIDECAR)
    if get_credentials() is None and (token := read_token(os.environ)):
        install(await join_and_renew(token))
