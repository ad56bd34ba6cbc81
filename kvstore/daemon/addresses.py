"""Derives the listen and advertise addresses that a sidecar's options leave out."""

from __future__ import annotations

import os
from dataclasses import replace

from kvferry.common.host_addresses import find_source_address
from kvferry.common.listeners import choose_wildcard
from kvferry.config import DaemonConfig
from kvferry.config.common import is_unset
from kvferry.security import is_loopback
from kvferry.security.tokens import read_token


def complete_addresses(config: DaemonConfig) -> DaemonConfig:
    """Return ``config`` with addresses at which the sidecar's peers can reach it.

    A sidecar leaves loopback by itself only with credentials that other hosts accept, so that no default opens a plaintext
    control port to the network.
    """
    has_mtls = config.mtls_dir is not None or read_token(os.environ) is not None
    if is_unset(config.listen) and has_mtls and (host := find_source_address(config.directory)):
        config = replace(config, listen=f"[{host}]:0" if ":" in host else f"{host}:0")
    if is_unset(config.data_listen) and not is_loopback(config.listen):
        advertised = config.data_advertise or (config.advertise and _with_free_port(config.advertise))
        listen = _with_free_port(config.listen)
        # gRPC takes either wildcard for both families, so the data port must not be narrower.
        if listen == "0.0.0.0:0" and choose_wildcard(advertised.rpartition(":")[0]) == "::":
            listen = "[::]:0"
        config = replace(config, data_listen=listen, data_advertise=advertised)
    return config


def _with_free_port(address: str) -> str:
    host, colon, port = address.rpartition(":")
    return f"{host if colon and port.isdecimal() else address}:0"
