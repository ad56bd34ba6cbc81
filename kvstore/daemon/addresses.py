"""Derives the listen and advertise addresses that a sidecar's options leave out."""

from __future__ import annotations

import socket
from dataclasses import replace
from urllib.parse import urlsplit

from kvferry.config import DaemonConfig
from kvferry.config.common import is_unset
from kvferry.security import is_loopback


def complete_addresses(config: DaemonConfig) -> DaemonConfig:
    """Return ``config`` with addresses at which the sidecar's peers can reach it.

    A sidecar leaves loopback by itself only under mTLS, so that no default opens a plaintext control port to the network.
    """
    if is_unset(config.listen) and config.mtls_dir and (host := _find_own_host(config.directory)):
        config = replace(config, listen=f"{host}:0")
    if is_unset(config.data_listen) and not is_loopback(config.listen):
        advertised = config.data_advertise or (config.advertise and _with_free_port(config.advertise))
        config = replace(config, data_listen=_with_free_port(config.listen), data_advertise=advertised)
    return config


def _find_own_host(directory: str) -> str:
    """Return the source address of the route to a directory on another host, or "" if there is none. This sends no packet."""
    if not directory or is_loopback(directory):
        return ""
    try:
        servers = urlsplit(directory if "://" in directory else f"//{directory}").netloc.rpartition("@")[2]
        first = urlsplit(f"//{servers.partition(',')[0]}")
        if not first.hostname:
            return ""
        family, kind, _, _, address = socket.getaddrinfo(first.hostname, 1, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)
            host: str = probe.getsockname()[0]
    except (OSError, ValueError):
        return ""
    return f"[{host}]" if ":" in host else host


def _with_free_port(address: str) -> str:
    host, colon, port = address.rpartition(":")
    return f"{host if colon and port.isdecimal() else address}:0"
