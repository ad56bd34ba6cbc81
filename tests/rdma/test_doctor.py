"""The doctor where there are RDMA devices."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from kvferry.cli import main
from kvferry.transfer.verbs.device import Port
from tests.rdma.hosts import Host, resources
from tests.support.preloading import preload_sidecar

REGISTER = """
import numpy
from kvferry.transfer.verbs.connection import Adapter
from kvferry.transfer.verbs.device import discover
memory = numpy.zeros(1 << 20, numpy.uint8)
port = next(port for port in discover() if port.active and not port.iwarp)
try:
    Adapter(port).register(memory.ctypes.data, len(memory), readable=False)
except Exception as error:
    print(type(error).__name__, error)
"""

DOCTOR = ("-m", "kvferry.cli")
WITHOUT_PYVERBS = ("-c", "import sys; sys.modules['pyverbs'] = None; from kvferry.cli import main; sys.exit(main())")
WRONG_KEY = """
import sys
from kvferry.cli import main
from kvferry.cli.checks import pair
class Trial(pair.Trial):
    def connect(self, peer):
        landing, key = super().connect(peer)
        return landing, key ^ 1
pair.Trial = Trial
sys.exit(main())
"""


@pytest.fixture
def iwarp(hosts: tuple[Host, Host]) -> Iterator[str]:
    """A soft iWARP device; only in a guest, whose devices are ours."""
    command = ["rdma", "link", "add", "siw_test", "type", "siw", "netdev", "lo"]
    if subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip("this kernel has no soft iWARP")
    yield "siw_test"
    subprocess.run(["rdma", "link", "delete", "siw_test"], check=True)


def test_doctor_passes_its_loopback_test_on_an_rdma_port_and_reports_iwarp_as_unusable(
    port: Port, iwarp: str, capsys: pytest.CaptureFixture[str]
) -> None:
    status = main(["doctor", "--json", "--port=0", "--pool-bytes=64KiB", "--require=rdma"])
    found = json.loads(capsys.readouterr().out)
    rows = {row["what"]: row for row in found["rows"]}
    assert (status, rows["RDMA"]["state"], rows["RDMA"]["needed"]) == (0, "ok", True)
    assert "write/read test passed" in rows[f"RDMA {port}"]["why"]
    assert "dma-buf support" in rows[f"RDMA {port}"]["why"]
    assert str(port) in rows["RDMA"]["why"]
    assert rows[f"RDMA {iwarp}/1"]["state"] == "missing"
    assert "connection manager" in rows[f"RDMA {iwarp}/1"]["why"]


def test_registration_above_the_memlock_limit_fails_with_a_ulimit_hint(port: Port) -> None:
    limited = ["setpriv", "--bounding-set=-ipc_lock", "prlimit", "--memlock=65536:65536", sys.executable, "-c", REGISTER]
    done = subprocess.run(limited, capture_output=True, text=True, check=True)
    assert done.stdout.startswith("MemoryUnavailableError"), done
    assert "ulimit -l" in done.stdout


@pytest.fixture
def set_mtu(hosts: tuple[Host, Host]) -> Iterator[Callable[[Host, int], None]]:
    """Of its end of the cable, until the test is over."""

    def set_it(host: Host, mtu: int) -> None:
        subprocess.run(["ip", "-n", host.name, "link", "set", host.netdev, "mtu", str(mtu)], check=True)

    def mtu_of(host: Host) -> int:
        shown = subprocess.run(["ip", "-json", "-n", host.name, "link", "show", host.netdev], capture_output=True, check=True)
        return int(json.loads(shown.stdout)[0]["mtu"])

    before = {host: mtu_of(host) for host in hosts}
    yield set_it
    for host, mtu in before.items():
        set_it(host, mtu)


def examine_both(hosts: tuple[Host, Host], listening: tuple[str, ...], going: tuple[str, ...]) -> list[tuple[int, Any]]:
    """Status and rows by what they are about, of the doctor on either host, which these commands start."""
    address = f"{hosts[0].ipv4}:7900"
    flags = ("doctor", "--json", "--port=0", "--pool-bytes=64KiB")
    ends = [
        host.start(preload_sidecar(), *command, *flags, f"--{flag}={address}")
        for host, command, flag in zip(hosts, (listening, going), ("listen", "peer"), strict=True)
    ]
    shown = [end.communicate(timeout=120)[0] for end in ends]
    return [
        (end.returncode, {row["what"]: row for row in json.loads(text)["rows"]}) for end, text in zip(ends, shown, strict=True)
    ]


@pytest.mark.parametrize(
    ("mtu", "state", "whose"),
    [pytest.param(1500, "ok", ("", ""), marks=pytest.mark.extended), (9000, "slow", ("this host's", "the other host's"))],
)
def test_doctor_transfers_test_pages_between_two_hosts(
    mtu: int, state: str, whose: tuple[str, str], hosts: tuple[Host, Host], set_mtu: Callable[[Host, int], None]
) -> None:
    set_mtu(hosts[0], 1500)
    set_mtu(hosts[1], mtu)
    for (status, rows), peer, smaller in zip(examine_both(hosts, DOCTOR, WITHOUT_PYVERBS), hosts[::-1], whose, strict=True):
        (between,) = (row for what, row in rows.items() if "↔" in what)
        assert (status, between["state"]) == (0, state), between
        assert "write/read test passed" in between["why"]
        assert smaller in between["hint"]
        assert rows[f"RDMA to {peer.ipv4}"]["state"] == "ok"
        assert "GB/s" in rows[f"TCP to {peer.ipv4}"]["why"]


def test_failed_page_transfer_is_reported_on_both_hosts(hosts: tuple[Host, Host]) -> None:
    before = [resources(host) for host in hosts]
    (status, rows), (there, theirs) = examine_both(hosts, DOCTOR, ("-c", WRONG_KEY))
    (between,) = (row for what, row in rows.items() if "↔" in what)
    assert (status, there, between["state"]) == (1, 1, "missing")
    assert "REM_ACCESS_ERR" in between["why"]
    for each, peer in ((rows, hosts[1]), (theirs, hosts[0])):
        assert (each["RDMA"]["state"], each[f"RDMA to {peer.ipv4}"]["state"]) == ("ok", "missing")
        assert each[f"TCP to {peer.ipv4}"]["state"] == "slow"
    assert [resources(host) for host in hosts] == before
