"""Warnings about plaintext, and about certificates that need attention."""

from __future__ import annotations

import ipaddress
import time
from urllib.parse import urlsplit

from kvferry.common.options import is_insecure
from kvferry.security.credentials import CredentialSource, get_credentials

# cert-manager renews with a third of the lifetime left, so less than this means that renewal has failed.
_MIN_LIFETIME_LEFT = 0.1
_INSECURE_WARNING = "mTLS is off, because KVFERRY_INSECURE is set: any peer can control the fleet and read or inject KV."


def is_loopback(address: str) -> bool:
    """Return whether only this host can reach a host, HOST:PORT, URL or ``unix:PATH``. Names are not resolved."""
    if address.startswith("unix:") or address == "::1":
        return True
    try:
        host = urlsplit(address if "://" in address else f"//{address}").hostname or ""
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:  # a host name
        return False


def list_warnings() -> list[str]:
    """Return the security warnings for this process."""
    if (credentials := get_credentials()) is not None:
        return list_certificate_warnings(credentials)
    return [_INSECURE_WARNING] if is_insecure() else []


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


def format_time(unix_seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(unix_seconds))
