"""Which RDMA ports a daemon uses: those that it could open and register its memory with; and what it says of the others."""

from __future__ import annotations

import errno
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import numpy as np
import pytest

from kvferry.config import PathPolicy
from kvferry.errors import ConfigError, MemoryUnavailableError, Where
from kvferry.transfer.verbs import adapters
from kvferry.transfer.verbs.adapters import Adapters, allowed_ports
from kvferry.transfer.verbs.connection import Adapter
from kvferry.transfer.verbs.device import Port, discover
from kvferry.transfer.verbs.faults import set_up_error
from kvferry.transfer.verbs.trial import refusal_of_dma_bufs
from tests.transfer.verbs.rdma_machine import add_device, write

MEMORY = np.zeros(4096, np.uint8)
LOCKED = "mlx5_0"
CLOSED = "mlx5_1"
GOOD = "mlx5_2"


class FakeAdapter:
    """One device may not be opened, another registers nothing, all others work."""

    mtu = 4096
    lid = 0
    pkey_index = 0

    def __init__(self, port: Port) -> None:
        self.port = port
        if port.device == CLOSED:
            raise set_up_error(f"{port} cannot be opened", errno.EACCES, Where())

    def register(self, address: int, nbytes: int, *, readable: bool) -> FakeAdapter:
        assert (address, nbytes) == (MEMORY.ctypes.data, len(MEMORY))
        if self.port.device == LOCKED:
            raise set_up_error(f"{self.port} cannot register {nbytes} bytes of memory", errno.ENOMEM, Where())
        return self

    def close(self) -> None:
        pass


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """One without devices, and with all that they need."""
    monkeypatch.setattr(adapters, "discover", lambda: discover(tmp_path))
    monkeypatch.setattr(adapters, "Adapter", FakeAdapter)
    monkeypatch.setattr(adapters, "sending_queue", lambda adapter: adapter)
    monkeypatch.setattr(adapters, "choose_binding", lambda: None)
    return tmp_path


def add(machine: Path, *devices: str) -> None:
    for device in devices:
        add_device(machine, device, {0: ("10.0.1.1", "RoCE v2", "eth1")})


def test_preferring_rdma_without_a_device_warns_once_and_names_the_fallback(
    machine: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert allowed_ports(PathPolicy.parse("prefer=rdma"), MEMORY) == ()
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert "instead=shm, tcp" in record.message
    assert "no RDMA device" in record.message


@pytest.mark.parametrize("policy", ["auto", "require=tcp"])
def test_auto_and_tcp_path_policies_do_not_warn_about_a_missing_device(
    policy: str, machine: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert allowed_ports(PathPolicy.parse(policy), MEMORY) == ()
    assert not caplog.records


@pytest.mark.parametrize(("device", "hint"), [(CLOSED, "/dev/infiniband"), (LOCKED, "ulimit -l")])
def test_unusable_device_is_skipped_with_a_warning(
    device: str, hint: str, machine: Path, caplog: pytest.LogCaptureFixture
) -> None:
    add(machine, device)
    assert allowed_ports(PathPolicy.AUTO, MEMORY) == ()
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    for said in ("instead=shm, tcp", f"{device}/1 cannot", hint):
        assert said in record.message


@pytest.mark.parametrize(("device", "error"), [(CLOSED, ConfigError), (LOCKED, MemoryUnavailableError)])
def test_unusable_device_is_an_error_if_rdma_is_required(device: str, error: type[Exception], machine: Path) -> None:
    add(machine, device)
    with pytest.raises(error, match=f"{device}/1 cannot"):
        allowed_ports(PathPolicy.parse("require=rdma"), MEMORY)


def test_usable_devices_are_kept_beside_unusable_ones(machine: Path, caplog: pytest.LogCaptureFixture) -> None:
    add(machine, LOCKED, CLOSED, GOOD)
    (port,) = allowed_ports(PathPolicy.parse("require=rdma"), MEMORY)
    assert port.device == GOOD
    assert [device in record.message for device, record in zip((LOCKED, CLOSED), caplog.records, strict=True)] == [True, True]


@pytest.mark.parametrize("node", [0, 1])
def test_port_on_the_numa_node_of_the_pool_is_preferred(node: int, machine: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    add(machine, "mlx5_3", "mlx5_4")
    write(machine, {f"sys/class/infiniband/mlx5_{3 + number}/device/numa_node": str(number) for number in range(2)})
    monkeypatch.setattr(adapters, "find_node_of_page", lambda address: node if address == MEMORY.ctypes.data else None)
    made = Adapters(discover(machine))
    made.register(0, MEMORY)
    with made.toward(ip_address("10.0.1.2")) as way:
        assert way.adapter.port.numa_node == node


@pytest.mark.parametrize(("number", "takes"), [(errno.EINVAL, True), (errno.EOPNOTSUPP, False), (errno.ENOMEM, False)])
def test_dma_buf_support_is_detected_from_the_error_for_an_invalid_descriptor(number: int, takes: bool) -> None:
    class RefusedError(Exception):
        error_code = number

    def register_dma_buf(fd: int, offset: int, nbytes: int) -> None:
        raise set_up_error("it cannot be registered", number, Where()) from RefusedError()

    refusal = refusal_of_dma_bufs(cast("Adapter", SimpleNamespace(register_dma_buf=register_dma_buf)))
    assert (refusal is None) is takes
