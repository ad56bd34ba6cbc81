"""Finds the address at which the cluster reaches this host, and names that only look like one."""

from __future__ import annotations

import contextlib
import ipaddress
import logging
import socket
from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import urlsplit

from kvferry.common.redact import redact

log = logging.getLogger(__name__)

HOST_VARIABLES = ("VLLM_HOST_IP", "SGLANG_HOST_IP")
HOST_HINT = (
    "Set VLLM_HOST_IP or SGLANG_HOST_IP to this host's address on the cluster's network, or give a separate sidecar --listen."
)
LOOPBACK = "127.0.0.1"
WILDCARDS = ("", "0.0.0.0", "::")  # noqa: S104


class OwnHost(NamedTuple):
    """An address of this host, and the reason for choosing it."""

    address: str
    why: str


def choose_own_host(directory: str, engine_host: str, environ: Mapping[str, str], server_host: str = "") -> OwnHost:
    """Choose the address of a sidecar that an engine starts.

    ``engine_host`` is the engine's own choice. Unless the operator has set it, it follows the default route, which may lead to a
    public network. Without a default route, it is a wildcard or loopback. ``server_host`` is the engine's ``--host``.
    """
    if engine_host not in WILDCARDS:
        for name in (*HOST_VARIABLES, "HOST_IP"):
            if environ.get(name) == engine_host:
                return OwnHost(engine_host, f"{name} names it")
        if environ.get("SGLANG_LOCAL_IP_NIC"):
            return OwnHost(engine_host, "SGLANG_LOCAL_IP_NIC names its interface")
    if source := find_source_address(directory):
        return OwnHost(source, "it has the route to the directory")
    # Ray copies this variable to an engine's other hosts. The route gives each its own address on that network.
    if source := _find_route(environ.get("VLLM_NIXL_SIDE_CHANNEL_HOST", "")):
        return OwnHost(source, "it is on the network of VLLM_NIXL_SIDE_CHANNEL_HOST")
    if server_host not in WILDCARDS and (source := _find_route(server_host)):
        return OwnHost(source, "it is on the network of the engine's --host")
    if engine_host not in (*WILDCARDS, LOOPBACK):
        return OwnHost(engine_host, "there is no route to a directory on a network")
    if engine_host in WILDCARDS and (source := _find_route(socket.gethostname())):
        return OwnHost(source, "the host's name resolves to it")
    return OwnHost(LOOPBACK, "there is neither a route to a directory on a network nor a default route")


def can_listen(host: str) -> bool:
    """Return whether ``host`` names an address of this host."""
    try:
        family, *_, place = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family) as trial:
            trial.bind(place)
    except (OSError, ValueError):
        return False
    return True


def list_directory_servers(directory: str) -> list[str]:
    """Return each HOST or HOST:PORT in a directory's address or Redis URL. A Unix socket has none."""
    if not directory or directory.startswith("unix:"):
        return []
    location = redact(directory).split("://", 1)[-1]  # A password may contain any delimiter.
    authority = location.partition("/")[0].partition("?")[0]
    return authority.rpartition("@")[2].split(",")


def find_source_address(directory: str) -> str:
    """Return the source address of the route to a directory, or "" if no route leads there over a network."""
    for server in list_directory_servers(directory):
        with contextlib.suppress(ValueError):
            if source := _find_route(urlsplit(f"//{server}").hostname or ""):
                return source
    return ""


def explain_local_name(host: str) -> str:
    """Return why other hosts cannot reach a listener on the name ``host``, or "" if they can or it plainly means loopback.

    Debian maps a host's own name to 127.0.1.1, while other hosts resolve it to a real address.
    """
    host = host.strip("[]")
    if "localhost" in host or ":" in host:
        return ""
    addresses = _resolve(host)
    if not addresses or host in addresses or any(map(_is_routable, addresses)):
        return ""
    return f"{host} resolves to {addresses[0]} on this host, so other hosts cannot connect"


def warn_if_local_name(host: str, flag: str) -> None:
    """Warn if the name in ``flag`` hides a listener. Listening on all networks instead could expose it to a public one."""
    if why := explain_local_name(host):
        log.warning("%s. Give %s an IP address, or correct /etc/hosts.", why, flag)


def _find_route(host: str) -> str:
    """Return the source address of the route to ``host``, or "". Connecting a UDP socket sends no packet."""
    for address in _resolve(host):
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((address, 1))
            source: str = probe.getsockname()[0]
            # In IPVS mode, kube-proxy gives every node the addresses of all Services.
            is_service = source == address and any(name == "kube-ipvs0" for _, name in socket.if_nameindex())
            if _is_routable(source) and not is_service:
                return source
    return ""


def _resolve(host: str) -> list[str]:
    """Return the addresses of ``host``. IPv4 comes first, because an engine's API server listens only there by default."""
    try:
        found = socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM) if host else []
    except (OSError, ValueError):
        return []
    addresses = [str(place[0]) for *_, place in found]
    return sorted(addresses, key=lambda address: ":" in address)


def _is_routable(address: str) -> bool:
    ip = ipaddress.ip_address(address)
    needs_scope = ip.version == 6 and ip.is_link_local
    return not (ip.is_loopback or needs_scope)
