"""The router's socket for clients, with real connections."""

from __future__ import annotations

import contextlib
import errno
import math
import select
import socket
from unittest.mock import patch

import pytest

from kvferry.common.listen_errors import explain_listen_failure
from kvferry.errors import ConfigError
from kvferry.router.main import _listen
from kvferry.workers.session.sidecar_options import name_settings


@pytest.mark.parametrize("seconds", [math.inf, 1e10, 1e-6])
def test_router_socket_can_be_opened_with_an_infinite_huge_or_tiny_request_timeout(seconds: float) -> None:
    with _listen("127.0.0.1", 0, seconds) as listener:
        assert listener.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)


def test_listen_error_for_an_invalid_port_names_the_address() -> None:
    with pytest.raises(ConfigError, match=r"cannot listen on 127\.0\.0\.1:70000"):
        _listen("127.0.0.1", 70000, 1.0)


def test_client_that_stops_reading_is_disconnected_after_the_request_timeout() -> None:
    with _listen("127.0.0.1", 0, 0.3) as listener, socket.create_connection(listener.getsockname()) as client:
        served, _ = listener.accept()
        with served:
            served.setblocking(False)
            with contextlib.suppress(BlockingIOError):
                while served.send(bytes(1 << 16)):
                    pass
            poll = select.poll()
            poll.register(served, 0)  # errors are told all the same
            assert poll.poll(30_000)
            assert served.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        assert client.fileno() > 0


def test_a_streams_first_event_does_not_wait_for_the_client_to_acknowledge_the_headers() -> None:
    with _listen("127.0.0.1", 0, 1.0) as listener, socket.create_connection(listener.getsockname()):
        served, _ = listener.accept()
        with served:
            assert served.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


@pytest.mark.parametrize(
    ("number", "expected"), [(errno.EADDRNOTAVAIL, "not an address of this host"), (errno.EADDRINUSE, "in use")]
)
def test_listen_errors_name_the_cause_and_the_setting(number, expected):
    with patch("socket.socket.bind", side_effect=OSError(number, "")):
        error = explain_listen_failure("127.0.0.1:7000", "--listen", "Failed to bind")
    assert expected in error.why
    assert "listen (--listen)" in name_settings(error.hint)
