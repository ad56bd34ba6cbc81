"""Chooses a process's credentials: ``--mtls-dir``, or else ``KVFERRY_TOKEN``, or else the CA in this user's state directory.

``KVFERRY_INSECURE`` switches the last of these off. A process that has no credentials uses plaintext.
"""

from __future__ import annotations

import logging
import os
from pathlib import Path

from kvferry.common.host_addresses import list_directory_servers
from kvferry.common.options import is_insecure
from kvferry.common.redact import redact
from kvferry.errors import ConfigError
from kvferry.security.credentials import configure, get_credentials, install
from kvferry.security.exposure import is_loopback
from kvferry.security.joining import join_and_renew
from kvferry.security.roles import PeerRole
from kvferry.security.state import StateDirectory
from kvferry.security.tokens import REMEDIES, read_token

log = logging.getLogger(__name__)


async def configure_member(mtls_dir: Path | None, directory: str = "") -> None:
    """Give a sidecar or an engine its credentials. With a token, this waits until a router runs.

    Raises:
        ConfigError: The credentials are not valid, or ``directory`` is on another host, which has another CA.
    """
    await use_given_credentials(mtls_dir, directory)
    if is_remote(directory) and lacks_credentials():
        raise ConfigError(f"the sidecar needs a token to join the fleet at {redact(directory)}", hint=REMEDIES)
    use_local_credentials(PeerRole.SIDECAR, may_be_alone=not directory)


async def use_given_credentials(mtls_dir: Path | None, directory: str) -> None:
    """Use a sidecar's certificate from ``mtls_dir`` or for ``KVFERRY_TOKEN``, if either is set. Raises ConfigError."""
    configure(mtls_dir, PeerRole.SIDECAR)
    if get_credentials() is None and (token := read_token(os.environ)):
        install(await join_and_renew(token.add_directory_host(directory)))


def use_local_credentials(*roles: PeerRole, may_be_alone: bool = False) -> None:
    """If the process lacks credentials, issue it some from the CA in the state directory, which is created if it is missing.

    Args:
        may_be_alone: Whether the process is of use without peers. If the directory is unusable, it then gets a CA of its own.

    Raises:
        ConfigError: The state directory is unusable.
    """
    if not lacks_credentials():
        return
    from kvferry.security.issuer import Issuer, create_private_credentials  # Only this case needs the cryptography package.

    try:
        install(Issuer(StateDirectory.locate(), may_create=True).create_credentials(*roles))
    except ConfigError as error:
        if not may_be_alone:
            raise
        log.warning("no other kvferry process can connect to this one: %s", error)
        install(create_private_credentials(*roles))


def lacks_credentials() -> bool:
    """Return whether this process has no credentials yet, although it must not use plaintext."""
    return get_credentials() is None and not is_insecure()


def is_remote(directory: str) -> bool:
    """Return whether a directory's address or Redis URL is one that other hosts may use."""
    return not all(map(is_loopback, list_directory_servers(directory)))
