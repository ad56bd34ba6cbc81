"""Warnings about plaintext listeners and about certificates that need attention."""

from __future__ import annotations

import ipaddress
import logging
import time
from collections.abc import Iterable
from urllib.parse import urlsplit

from kvferry.security.credentials import CredentialSource, get_credentials

__all__ = ["format_time", "is_loopback", "is_network_directory", "list_certificate_warnings", "list_warnings", "warn_if_exposed"]

log = logging.getLogger(__name__)

# cert-manager renews with a third of the lifetime left, so less than this means that renewal has failed.
_MIN_LIFETIME_LEFT = 0.1
_MAX_LISTED = 3
_REMEDY = "Use a join token without KVFERRY_INSECURE, or set --mtls-dir."


def is_loopback(address: str) -> bool:
    """Return whether only this host can reach a host, HOST:PORT, URL or ``unix:PATH``. Names are not resolved."""
    if address.startswith("unix:") or address == "::1":
        return True
    try:
        host = urlsplit(address if "://" in address else f"//{address}").hostname or ""
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:  # a host name
        return False


def is_network_directory(directory: str) -> bool:
    """Return whether a ``--directory`` or ``--directory-listen`` is a router's port that other hosts may reach."""
    return bool(directory) and "://" not in directory and not is_loopback(directory)


def list_warnings(addresses: Iterable[str]) -> list[str]:
    """Return the security warnings for this process and the gRPC ``addresses`` that it serves or calls."""
    if (credentials := get_credentials()) is not None:
        return list_certificate_warnings(credentials)
    exposed = sorted({address.partition("#")[0] for address in addresses if address and not is_loopback(address)})
    if not exposed:
        return []
    listed = ", ".join(exposed[:_MAX_LISTED]) + (f" and {len(exposed) - _MAX_LISTED} more" if exposed[_MAX_LISTED:] else "")
    return [f"mTLS is off: any host that reaches {listed} can control the cluster and read or inject KV. {_REMEDY}"]


def list_certificate_warnings(credentials: CredentialSource) -> list[str]:
    bundle = credentials.get()
    warnings = []
    left = bundle.expires_at - time.time()
    if left < _MIN_LIFETIME_LEFT * (bundle.expires_at - bundle.valid_from):
        verb = "expires" if left > 0 else "expired"
        warnings.append(f"The certificate {credentials.origin} {verb} on {format_time(bundle.expires_at)}. Renew it.")
    if credentials.error is not None:
        warnings.append(f"The updated certificate was not loaded: {credentials.error}")
    return warnings


def warn_if_exposed(address: str) -> None:
    """Log a warning if other hosts can reach ``address``, on which this process listens in plaintext."""
    if not is_loopback(address):
        log.warning("listening in plaintext on %s, so any host that reaches it has full access. %s", address, _REMEDY)


def format_time(unix_seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(unix_seconds))
