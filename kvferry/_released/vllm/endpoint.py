"""Adapts the ``listen`` setting to an engine that spans several hosts."""

from __future__ import annotations

import socket

from kvferry.workers.vllm.compat.runtime import get_host_address
from kvferry.workers.vllm.sidecar.endpoint import ConnectorEndpoint

__all__ = ["ConnectorEndpoint", "localize_listen"]


def localize_listen(listen: str, *, is_first: bool) -> str:
    """Return the ``listen`` address for this host, because all hosts of an engine may share one configuration.

    If a rank other than the first cannot bind the configured host, it uses the address by which vLLM knows its own.
    """
    host, _, port = listen.rpartition(":")
    if is_first or not port.isdecimal() or _can_bind(host.strip("[]")):
        return listen
    host = get_host_address()
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _can_bind(host: str) -> bool:
    try:
        family, kind, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
    except OSError:
        return False
    return True
