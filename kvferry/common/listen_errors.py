"""Explains why an address cannot be listened on."""

from __future__ import annotations

import errno
import socket

from kvferry.errors import ConfigError


def explain_listen_failure(address: str, flag: str, why: str) -> ConfigError:
    """Return the error for a failure to listen on ``address``, which ``flag`` has set, if any.

    gRPC does not say why it failed, so this binds the address once more to find out.
    """
    what = f"cannot listen on {address}"
    setting = flag or "address"
    host, _, port = address.rpartition(":")
    if address.startswith("unix:"):
        return ConfigError(what, why=why, hint="Check that its directory exists and is writable, and that the path is short.")
    try:
        family, *_, place = socket.getaddrinfo(host.strip("[]") or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[
            0
        ]
        with socket.socket(family) as trial:
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            trial.bind(place)
    except (OSError, ValueError, OverflowError) as error:
        number = getattr(error, "errno", None)
        if number == errno.EADDRNOTAVAIL or (number == socket.EAI_NONAME and port.isdecimal()):
            hint = f"Set {flag or 'it'} to one of this host's addresses, or to 0.0.0.0 for all of them."
            return ConfigError(what, why=f"{host} is not an address of this host", hint=hint)
        if number == errno.EADDRINUSE:
            why = "the port is in use"
    return ConfigError(what, why=why, hint=f"Choose another {setting}.")
