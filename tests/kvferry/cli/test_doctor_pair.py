"""Two doctors that try what lies between their hosts: what they agree on, what they say of it, and whom they do not believe."""

from __future__ import annotations

import contextlib
import json
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from kvferry.cli import main
from kvferry.cli.checks import pair
from kvferry.cli.checks.peer_protocol import Talk, meet
from kvferry.cli.checks.row import CheckState, Row
from kvferry.errors import ConfigError, InternalError, PeerUnavailableError
from kvferry.transfer.verbs.device import Port, discover
from tests.fakes.closed_port import reserve_closed_port
from tests.kvferry.cli.fake_rdma import FakeTrial
from tests.transfer.verbs.rdma_machine import add_device

SECONDS = 30.0


def add(machine: Path, *devices: str) -> None:
    for device in devices:
        add_device(machine, device, {0: ("10.0.1.1", "RoCE v2", "eth1")})


def both(needed: bool = True) -> list[dict[str, Row]]:
    """The rows of either side, by what they are about."""
    with socket.socket() as held, ThreadPoolExecutor(2) as threads:
        held.setsockopt(
            socket.SOL_SOCKET, socket.SO_REUSEADDR, 1
        )  # so that another may listen there, and nobody else is given it
        held.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{held.getsockname()[1]}"
        listening = threads.submit(lambda: list(pair.examine(address, "", SECONDS, needed)))
        going = threads.submit(lambda: list(pair.examine("", address, SECONDS, needed)))
        return [{row.what: row for row in end.result()} for end in (listening, going)]


def test_doctor_transfers_a_test_page_over_each_pair_of_rdma_ports(machine: Path) -> None:
    add(machine, "mlx5_0", "mlx5_1")
    for rows in both():
        assert list(rows) == ["TCP to 127.0.0.1", "RDMA mlx5_0/1 ↔ mlx5_0/1", "RDMA mlx5_1/1 ↔ mlx5_1/1", "RDMA to 127.0.0.1"]
        assert {row.state for row in rows.values()} == {CheckState.OK}


def test_doctor_measures_tcp_throughput_between_hosts_without_rdma_devices(machine: Path) -> None:
    for needed in (True, False):
        for rows in both(needed):
            assert [row.state for row in rows.values()] == [CheckState.SLOW if needed else CheckState.OK, CheckState.MISSING]
            assert "GB/s" in rows["TCP to 127.0.0.1"].why
            assert rows["RDMA to 127.0.0.1"].prevents_serving is needed


def test_a_failed_port_pair_is_reported_on_both_hosts_and_the_others_continue(
    machine: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    add(machine, "mlx5_0", "mlx5_1")
    once = threading.Semaphore(1)

    class Failing(FakeTrial):
        def write_and_read(self, landing: int, key: int) -> None:
            if self.port.device == "mlx5_0" and once.acquire(blocking=False):
                raise InternalError("bytes changed \x1b[2J", why="they differ", hint="Look at the cable.")

    monkeypatch.setattr(pair, "Trial", Failing)
    sides = both()
    failed = sorted((rows["RDMA mlx5_0/1 ↔ mlx5_0/1"] for rows in sides), key=lambda row: row.why)
    assert [row.state for row in failed] == [CheckState.MISSING, CheckState.MISSING]
    assert failed[1].why == "the peer reports: bytes changed [2J; they differ"
    assert (failed[0].hint, failed[1].hint) == ("Look at the cable.", "On the peer: Look at the cable.")
    for rows in sides:
        assert rows["RDMA mlx5_1/1 ↔ mlx5_1/1"].state is CheckState.OK
        assert rows["RDMA to 127.0.0.1"].why == "usable port pairs: mlx5_1/1 ↔ mlx5_1/1"


def test_required_rdma_without_a_working_pair_prevents_serving(machine: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(port: Port) -> None:
        raise ConfigError(f"{port} cannot be opened")

    add(machine, "mlx5_0")
    monkeypatch.setattr(pair, "Adapter", refused)
    for needed in (True, False):
        for rows in both(needed):
            assert rows["RDMA mlx5_0/1 ↔ mlx5_0/1"].state is CheckState.MISSING
            assert rows["RDMA to 127.0.0.1"].prevents_serving is needed


@pytest.mark.parametrize(
    ("here", "there", "state", "whose"),
    [
        (4096, 4096, CheckState.OK, ""),
        (1024, 4096, CheckState.SLOW, "this host's"),
        (4096, 1024, CheckState.SLOW, "the other host's"),
    ],
)
def test_unequal_mtus_are_reported_as_slow(here: int, there: int, state: CheckState, whose: str) -> None:
    row = pair.judge_mtu("x", here, there)
    assert row.state is state
    assert f"local MTU {here}, remote MTU {there}" in row.why
    assert whose in row.hint


def test_doctors_on_both_hosts_choose_the_same_nic_port_pairs(machine: Path) -> None:
    add(machine, *(f"mlx5_{number}" for number in range(3)))
    ways = [(port, port.gids[0]) for port in discover(machine)]
    names = [(str(port), str(gid.network)) for port, gid in ways]
    ours = [(str(port), there) for (port, _), there in pair.pair_up(ways, names[:2])]
    theirs = [(there, str(port)) for (port, _), there in pair.pair_up(ways[:2], names)]
    assert ours == theirs
    assert {here for here, _ in ours} == {name for name, _ in names}


def test_ports_of_one_network_are_paired_whatever_their_names(machine: Path) -> None:
    for number in range(3):
        add_device(machine, f"mlx5_{number}", {0: (f"10.0.{number}.1", "RoCE v2", f"eth{number}")})
    ways = [(port, port.gids[0]) for port in discover(machine)]
    networks = [str(gid.network) for _, gid in ways]
    assert len({*networks}) == 3
    theirs = [("a/1", networks[2]), ("b/1", networks[0]), ("c/1", "10.9.0.0/16")]
    found = [(str(port), there) for (port, _), there in pair.pair_up(ways, theirs)]
    assert sorted(found) == [("mlx5_0/1", "b/1"), ("mlx5_1/1", "c/1"), ("mlx5_2/1", "a/1")]


def message(fields: Any) -> bytes:
    body = json.dumps(fields).encode()
    return struct.pack("<I", len(body)) + body


GREETING = message({"doctor": 1})
MEASURED = message({}) * 21 + message({"measured": True})
"""What answers each of the messages of a measurement, and does none itself."""


@pytest.fixture
def impostor() -> Iterator[Callable[[bytes], str]]:
    """Its address; it says the same whatever it hears, and closes."""
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as thread:

        def serve(says: bytes) -> None:
            sock, _ = listener.accept()
            with sock:
                sock.sendall(says)
                sock.shutdown(socket.SHUT_WR)
                while sock.recv(1 << 20):
                    pass

        def started(says: bytes) -> str:
            thread.submit(serve, says)
            return f"127.0.0.1:{listener.getsockname()[1]}"

        yield started


@pytest.mark.parametrize(
    ("says", "why"),
    [
        (b"", "stopped responding"),
        (GREETING[:-1], "stopped responding"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "invalid message"),
        (struct.pack("<I", 65537), "at most 65536"),
        (message([1]), "Expected `object`"),
        (struct.pack("<I", 3) + b"\xff{}", "invalid message"),
        (message({"doctor": True}), "Expected `int`"),
        (message({"doctor": 2}), "the peer uses version 2"),
        (GREETING + message({}) * 21 + message({"bytes": 1 << 31}), "Expected `int`"),
        (GREETING + message({}) * 21 + message({"bytes": 0}) * 99, "did not finish"),
        (GREETING + MEASURED + message({"ports": []}), "1 to 32 ports"),
        (GREETING + MEASURED + message({"ports": [["mlx5_0/1", "10.0.0.0/8"]] * 33}), "1 to 32 ports"),
        (GREETING + MEASURED + message({"ports": [["\x1b[2J/1", "10.0.0.0/8"]]}), "DEVICE/NUMBER"),
        (GREETING + MEASURED + message({"ports": [["x/1", "\x1b"]]}), "ADDRESS/BITS"),
        (GREETING + MEASURED + message({"ports": [["x/1", "::/8"]]}) + message({"queue": {"qp_number": 1}}), "missing"),
        (
            GREETING + MEASURED + message({"ports": [["x/1", "::/8"]]}) + message({"error": {"reason": "config", "what": 7}}),
            "$.what",
        ),
    ],
)
@pytest.mark.usefixtures("plaintext")
def test_two_host_check_fails_if_the_peer_is_not_running_kvferry_doctor(
    says: bytes, why: str, impostor: Callable[[bytes], str], machine: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not says:  # The command connects again, and then waits for a response that never arrives.
        monkeypatch.setattr("kvferry.cli.checks.peer_protocol._RESPONSE_SECONDS", 0.1)
    add(machine, "mlx5_0")
    *_, last = pair.examine("", impostor(says), SECONDS, False)
    assert (last.what, last.prevents_serving) == ("other host", True)
    assert why in last.why


@pytest.mark.parametrize(
    "flags",
    [
        ["--listen=127.0.0.1:0", "--peer=127.0.0.1:1"],
        ["--peer=there"],
        ["--listen=7900"],
        ["--listen=192.0.2.1:7900"],
        ["--wait=0", "--peer=127.0.0.1:1"],
    ],
)
def test_invalid_addresses_are_usage_errors(flags: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["doctor", "--port=0", *flags]) == 2
    assert flags[0].partition("=")[0] in capsys.readouterr().err


@pytest.mark.parametrize(
    ("flag", "other"), [("--listen=127.0.0.1:0", "--peer 127.0.0.1:"), ("--peer=127.0.0.1:{}", "--listen 0.0.0.0:{}")]
)
def test_host_without_a_peer_prints_the_command_for_the_other_host(
    flag: str, other: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with reserve_closed_port() as port:
        assert main(["doctor", "--json", "--port=0", "--pool-bytes=64KiB", "--wait=0.05", flag.format(port)]) == 1
    other = other.format(port)
    shown = capsys.readouterr()
    (row,) = (row for row in json.loads(shown.out)["rows"] if row["what"] == "other host")
    assert f"kvferry doctor {other}" in row["hint"]
    assert (f"kvferry doctor {other}" in shown.err) is flag.startswith("--listen")


def test_doctor_waits_for_its_peer_although_a_proxy_accepts_connections() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as thread:
        listener.settimeout(20)
        meeting = thread.submit(meet, "", f"127.0.0.1:{listener.getsockname()[1]}", 20)
        listener.accept()[0].close()
        with listener.accept()[0] as peer:
            peer.sendall(message({"doctor": 1}))
            with contextlib.closing(meeting.result()) as talk:
                assert talk.hear(dict) == {"doctor": 1}


def test_peer_that_disconnects_at_once_is_reported_as_lost() -> None:
    with pytest.raises(PeerUnavailableError, match="disconnected"):
        Talk(socket.socket())
