"""Opens TCP listeners. The host ``::`` means every address of both families, as it does for gRPC."""

from __future__ import annotations

import ipaddress
import socket

_ANY_IPV4 = "0.0.0.0"  # noqa: S104
_ANY = "::"


def open_listener(host: str, port: int, backlog: int | None = None, *, prefers_ipv4: bool = True) -> socket.socket:
    """Listen on a name or an IP address without brackets. Raises OSError.

    Of a name's addresses, this takes the first, or with ``prefers_ipv4`` the first of IPv4 if there is one.
    """
    if host == _ANY and not socket.has_dualstack_ipv6():  # The kernel has no IPv6.
        host = _ANY_IPV4
    found = socket.getaddrinfo(host or _ANY_IPV4, port, type=socket.SOCK_STREAM)
    family, *_, place = min(found, key=lambda each: prefers_ipv4 and each[0] != socket.AF_INET)
    return socket.create_server(place, family=family, backlog=backlog, dualstack_ipv6=host == _ANY)


def choose_wildcard(reached_at: str) -> str:
    """Return the wildcard for a listener that others reach at a name or an IP address. A name may have either family."""
    try:
        ipaddress.IPv4Address(reached_at)
    except ValueError:
        return _ANY
    return _ANY_IPV4
