"""The wildcard ``::`` covers IPv4 too."""

import socket

import pytest

from kvferry.common.listeners import open_listener


@pytest.mark.parametrize("has_ipv6", [True, False])
def test_wildcard_accepts_ipv4_whether_or_not_the_kernel_has_ipv6(monkeypatch, has_ipv6):
    if not has_ipv6:
        monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
    with open_listener("::", 0) as listener, socket.create_connection(("127.0.0.1", listener.getsockname()[1])):
        connection, (peer, *_) = listener.accept()
        connection.close()
    assert peer == ("::ffff:127.0.0.1" if socket.has_dualstack_ipv6() else "127.0.0.1")
