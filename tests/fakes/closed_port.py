"""An endpoint for tests of connection failures."""

import contextlib
import socket


@contextlib.contextmanager
def reserve_closed_port():
    """Yield a loopback port that refuses connections and that no other process can take."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]
