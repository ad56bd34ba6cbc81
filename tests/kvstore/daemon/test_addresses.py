"""The addresses that a sidecar derives."""

import socket

import pytest

from kvferry.common.options import parse
from kvferry.config import DaemonConfig
from kvferry.kvstore.daemon.addresses import complete_addresses


def complete(flags):
    return complete_addresses(parse(DaemonConfig, flags.split(), {}, prog="daemon"))


@pytest.mark.parametrize(
    ("flags", "listen", "advertise"),
    [
        ("", "127.0.0.1:0", ""),
        ("--listen=unix:/run/control", "127.0.0.1:0", ""),
        ("--listen=[fd00::7]:7100", "[fd00::7]:0", ""),
        ("--listen=0.0.0.0:7100 --advertise=node:17100", "[::]:0", "node:0"),
        ("--listen=0.0.0.0:7100 --advertise=10.0.0.7", "0.0.0.0:0", "10.0.0.7:0"),
        ("--listen=10.0.0.7:7100 --data-listen=127.0.0.1:0", "127.0.0.1:0", ""),
    ],
)
def test_data_address_follows_the_control_address(flags, listen, advertise):
    config = complete(flags)
    assert (config.data_listen, config.data_advertise) == (listen, advertise)


@pytest.mark.parametrize("directory", ["router:7000", "redis://user:secret@router:6379/1"])
@pytest.mark.parametrize(
    ("flags", "host"), [("--mtls-dir=/tls", "10.0.0.7"), ("", "127.0.0.1"), ("--mtls-dir=/tls --listen=127.0.0.1:0", "127.0.0.1")]
)
def test_sidecar_leaves_loopback_by_itself_only_under_mtls(monkeypatch, directory, flags, host):
    resolved = {"router": [(socket.AF_INET, socket.SOCK_DGRAM, 0, "", ("127.0.0.1", 1))]}
    monkeypatch.setattr(socket, "getaddrinfo", lambda name, *_, **__: resolved[name])
    monkeypatch.setattr(socket.socket, "getsockname", lambda _: ("10.0.0.7", 1))
    config = complete(f"--directory={directory} {flags}")
    assert config.listen == config.data_listen == f"{host}:0"
