"""The doctor: what it says of this machine, of machines that lack something, and what its status is."""

from __future__ import annotations

import errno
import io
import json
import re
import shutil
import socket
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import redis

from kvferry.cli import main
from kvferry.cli.checks import memory, network, rdma, software
from kvferry.cli.checks.row import CheckState, Row
from kvferry.cli.doctor import examine
from kvferry.config import DoctorConfig
from kvferry.errors import ConfigError
from kvferry.transfer.verbs import connection
from kvferry.transfer.verbs.binding import load
from kvferry.transfer.verbs.connection import Capacity
from kvferry.transfer.verbs.device import discover
from tests.fakes.closed_port import reserve_closed_port
from tests.support.redis_server import RedisServer
from tests.transfer.transports.far_end import wait_until
from tests.transfer.verbs.rdma_machine import add_device

GIB = 1 << 30


def run_json(capsys: pytest.CaptureFixture[str], *flags: str) -> tuple[int, dict[str, Any]]:
    status = main(["doctor", "--json", "--port=0", "--pool-bytes=64KiB", *flags])
    return status, json.loads(capsys.readouterr().out)


def row_of(found: dict[str, Any], what: str) -> dict[str, Any]:
    (row,) = (row for row in found["rows"] if row["what"] == what)
    assert isinstance(row, dict)
    return row


def test_doctor_passes_on_this_machine(capsys: pytest.CaptureFixture[str]) -> None:
    status, found = run_json(capsys)
    assert (status, found["serves"]) == (0, True)
    assert {"what", "state", "why", "hint", "needed"} == set(found["rows"][0])
    assert {row["state"] for row in found["rows"]} <= {"ok", "slow", "missing", "unknown"}
    assert all(row["why"] for row in found["rows"])
    for what in ("shared memory", "memory", "unix sockets", "TCP on loopback", "port 0"):
        assert row_of(found, what)["state"] == "ok"
        assert row_of(found, what)["needed"]
    assert row_of(found, "native core")["state"] == "ok"


def test_table_shows_the_state_of_every_check(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["doctor", "--port=0", "--pool-bytes=64KiB"]) == 0
    shown = capsys.readouterr().out
    for row in examine(DoctorConfig(port=0, pool_bytes=64 << 10)):
        (state,) = re.findall(rf"^(\w+) +{re.escape(row.what)} {{2,}}", shown, re.MULTILINE)
        assert state == row.state.value
    assert ("All required checks passed." in shown) == ("\nslow " not in shown)


def test_torch_is_not_imported() -> None:
    script = "import sys; from kvferry.cli import main; main(['doctor', '--port=0']); sys.exit('torch' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_free_default_port_is_available() -> None:
    default_type = type(DoctorConfig().port)  # The real default, 8000, may be in use on this host.
    assert network.http_port("127.0.0.1", default_type(0)).state is CheckState.OK


def test_a_taken_port_prevents_serving(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert main(["doctor", f"--port={port}", "--pool-bytes=64KiB"]) == 1
    shown = capsys.readouterr().out
    assert f"Required checks failed: port {port}." in shown
    assert "--port" in shown


@pytest.mark.parametrize("flag", ["--port=-1", "--port=65536", "--directory=router", "--host=a..b", "--require=roce"])
def test_invalid_option_is_a_usage_error(flag: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["doctor", flag]) == 2
    assert f"{flag.partition('=')[0]} cannot be" in capsys.readouterr().err


def test_option_values_tolerate_spaces_letter_case_and_unit_suffixes(capsys: pytest.CaptureFixture[str]) -> None:
    flags = ("--pool-bytes", "2 mib", "--require", "TCP, RDMA", "--host", " 127.0.0.1 ")
    _, found = run_json(capsys, *flags, "--listen", "tcp://127.0.0.1:0", "--wait", "50ms")
    assert "need 2.0 MiB" in row_of(found, "memory")["why"]
    assert row_of(found, "RDMA")["needed"]
    assert row_of(found, "port 0")["state"] == "ok"
    assert "after 0.05 s" in row_of(found, "other host")["why"]


def test_arena_larger_than_the_memory_fails_the_check(capsys: pytest.CaptureFixture[str]) -> None:
    status, found = run_json(capsys, "--pool-bytes=1024TiB")
    assert (status, found["serves"]) == (1, False)
    assert "--pool-bytes" in row_of(found, "memory")["hint"]


@pytest.mark.parametrize("target", ["redis://127.0.0.1:{}", "127.0.0.1:{}", "unix:/nowhere/at/all", "carrier://pigeon"])
def test_unreachable_directory_fails_the_check(target: str, capsys: pytest.CaptureFixture[str]) -> None:
    with reserve_closed_port() as port:
        status, found = run_json(capsys, f"--directory={target.format(port)}")
    row = row_of(found, "directory")
    assert (status, row["state"], row["needed"]) == (1, "missing", True)


@pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")
def test_reachable_redis_passes_the_check(tmp_path: Path) -> None:
    server = RedisServer(tmp_path)
    try:
        deadline = time.monotonic() + 20
        while (row := network.directory(server.url)).state is not CheckState.OK and time.monotonic() < deadline:
            pass
    finally:
        server.kill()
    assert row.state is CheckState.OK, row
    assert "0 nodes" in row.why
    assert network.directory(server.url).state is CheckState.MISSING


@pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")
@pytest.mark.parametrize("url", ["unix://default:{password}@{socket}", "unix://{socket}?password={password}"])
def test_redis_password_is_never_printed(url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "1000")  # Wrapping could split the password.
    server = RedisServer(tmp_path)
    try:
        wait_until(lambda: network.directory(server.url).state is CheckState.OK)
        with redis.Redis.from_url(server.url) as client:
            client.config_set("requirepass", "s3cret")
        for password, status in (("s3cret", 0), ("wrong-s3cret", 1)):
            directory = url.format(password=password, socket=server.socket)
            for flags in ([], ["--json"]):
                assert main(["doctor", "--port=0", "--pool-bytes=64KiB", f"--directory={directory}", *flags]) == status
                output = "".join(capsys.readouterr())
                assert "s3cret" not in output
                assert status or str(server.socket) in output
    finally:
        server.kill()


@pytest.mark.parametrize("flag", ["--directory=redis://", "--directory=", "--peer=", "--listen=", "--host="])
@pytest.mark.parametrize("password", ["s3cret", "s3cret/s3cret", "s3cret#s3cret"])
def test_password_is_not_printed_in_errors(flag: str, password: str, capsys: pytest.CaptureFixture[str]) -> None:
    with reserve_closed_port() as port:
        assert main(["doctor", "--json", "--port=0", "--pool-bytes=64KiB", f"{flag}user:{password}@127.0.0.1:{port}"]) != 0
    assert "s3cret" not in "".join(capsys.readouterr())


def test_without_memfd_doctor_reports_shared_memory_as_slow_and_limited_by_dev_shm(monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(name: str, flags: int = 0) -> int:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr("os.memfd_create", refused, raising=False)
    rows = {row.what: row for row in examine(DoctorConfig(port=0, pool_bytes=1 << 50))}
    assert rows["shared memory"].state is CheckState.SLOW
    assert rows["/dev/shm"].prevents_serving
    assert "remount" in rows["/dev/shm"].hint


def test_missing_dev_shm_matters_only_without_memfd(tmp_path: Path) -> None:
    assert memory.dev_shm(1, True, tmp_path).prevents_serving
    assert not memory.dev_shm(1, False, tmp_path).prevents_serving


def machine(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return root


@pytest.mark.parametrize(("free", "state"), [(1024, CheckState.OK), (511, CheckState.SLOW), (0, CheckState.SLOW)])
def test_doctor_warns_if_there_are_too_few_free_huge_pages_for_the_kv_pool(free: int, state: CheckState, tmp_path: Path) -> None:
    info = f"MemAvailable: 1 kB\nHugepagesize: 2048 kB\nHugePages_Free: {free}\nHugePages_Rsvd: 0\n"
    row = memory.huge_pages(GIB, machine(tmp_path, {"proc/meminfo": info}))
    assert row.state is state
    assert ("vm.nr_hugepages=512" in row.hint) is (state is CheckState.SLOW)


@pytest.mark.parametrize(
    ("text", "state"),
    [
        ("always within_size advise [never] deny force\n", CheckState.SLOW),
        ("always within_size advise never [deny] force\n", CheckState.SLOW),
        ("always within_size [advise] never deny force\n", CheckState.OK),
        ("always [within_size] advise never deny force\n", CheckState.OK),
        ("[always] within_size advise never deny force\n", CheckState.OK),
    ],
)
def test_transparent_huge_page_mode_is_reported(text: str, state: CheckState, tmp_path: Path) -> None:
    root = machine(tmp_path, {"sys/kernel/mm/transparent_hugepage/shmem_enabled": text})
    assert memory.transparent_huge_pages(root).state is state


def test_kernel_without_transparent_huge_pages_is_reported_as_slow(tmp_path: Path) -> None:
    assert memory.transparent_huge_pages(tmp_path).state is CheckState.SLOW


@pytest.mark.parametrize(
    ("reader", "said"),
    [
        ("import sys; sys.exit(1)", "Operation not permitted"),
        ("print('00' * 16)", "no data"),
        ("raise OSError('no libc here')", "no libc here"),
    ],
)
def test_denied_access_to_peer_memory_does_not_prevent_serving(reader: str, said: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "_READER", reader)
    row = memory.reading_peers()
    assert row.state is CheckState.MISSING
    assert said in row.why
    assert not row.prevents_serving


def test_doctor_reports_a_fatal_problem_if_unix_sockets_cannot_pass_file_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.recv_fds", lambda sock, size, count: (b"x", [], 0, None))
    row = network.descriptor_passing()
    assert row.prevents_serving
    assert "without the descriptor" in row.why


def test_doctor_reports_a_failure_to_create_unix_sockets_as_fatal(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    deep = tmp_path / ("x" * 100)  # a socket's whole name has at most 107 bytes
    deep.mkdir()
    monkeypatch.setattr(network, "locate_scratch", lambda name: deep / name)
    row = network.descriptor_passing()
    assert row.prevents_serving
    assert "TMPDIR" in row.hint
    assert not list(deep.iterdir())


def test_no_ipv6_does_not_prevent_serving(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(sock: socket.socket, address: object) -> None:
        raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")

    monkeypatch.setattr("socket.socket.bind", refuse)
    row = network.ipv6()
    assert row.state is CheckState.MISSING
    assert not row.prevents_serving
    assert network.loopback_tcp().prevents_serving


_TWICE = """
import os, sys
from kvferry.cli import main

def doctor():
    main(["doctor", "--json", "--port=0", "--pool-bytes=64KiB"])
    return sorted(os.listdir("/proc/self/fd"))

doctor()  # what stays in the process from the first time on: imported modules
sys.exit(doctor() != doctor())
"""


def test_doctor_leaks_no_descriptors() -> None:
    """In a process of its own: in this one, what earlier tests left may be closed at any time."""
    assert subprocess.run([sys.executable, "-c", _TWICE], stdout=subprocess.DEVNULL, timeout=60, check=False).returncode == 0


def test_rdma_that_is_required_and_missing_prevents_serving(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(rdma, "discover", lambda root: ())
    status, found = run_json(capsys, "--require=rdma")
    assert (status, found["serves"], row_of(found, "RDMA")["state"]) == (1, False, "missing")
    assert "rdma_rxe" in row_of(found, "RDMA")["hint"]
    assert run_json(capsys, "--require=tcp,shm")[0] == 0


@pytest.mark.parametrize(
    ("device", "flags", "status"),
    [
        ({}, [], 1),
        ({}, ["--rdma-devices=eth1"], 1),
        ({}, ["--require=tcp"], 0),
        ({"state": "1: DOWN"}, [], 0),
        ({"link_layer": "Unknown"}, [], 0),
    ],
    ids=["unusable", "mistyped", "TCP accepted", "down", "EFA"],
)
def test_check_fails_if_tcp_is_used_although_an_rdma_port_is_active(device, flags, status, tmp_path, monkeypatch, capsys):
    add_device(tmp_path, "absent_0", {0: ("10.0.1.1", "RoCE v2", "eth1")}, **device)
    monkeypatch.setattr(rdma, "discover", lambda root: discover(tmp_path))
    found_status, found = run_json(capsys, *flags)
    assert (found_status, row_of(found, "RDMA")["state"]) == (status, "missing")


def test_unusable_rdma_ports_are_reported_with_the_cause(tmp_path: Path) -> None:
    root = machine(tmp_path, {"proc/self/status": "CapEff:\t0000000000004000\n"})
    add_device(root, "siw0", {}, node="4: RNIC")
    add_device(root, "mlx5_0", {}, state="1: DOWN")
    add_device(root, "mlx5_1", {0: ("10.0.1.1", "RoCE v2", "eth1")})  # which libibverbs does not find here
    rows = {row.what: row for row in rdma.examine(GIB, True, root)}
    assert [what for what, row in rows.items() if row.prevents_serving] == ["RDMA"]
    assert "connection manager" in rows["RDMA siw0/1"].why
    assert "DOWN" in rows["RDMA mlx5_0/1"].why
    assert "mlx5_1/1 cannot be opened" in rows["RDMA mlx5_1/1"].why or rows["pyverbs"].state is CheckState.MISSING
    assert rows["locked memory"].state is CheckState.OK


@pytest.mark.parametrize(("sends", "inline"), [(1025, 72), (1026, 71)])
def test_doctor_fails_an_rdma_port_whose_queue_limits_are_too_small_for_transfers(
    sends: int, inline: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    try:
        load()
    except ConfigError as error:
        pytest.skip(str(error))
    adapter = partial(SimpleNamespace, register=lambda *_, readable: io.BytesIO(), close=lambda: None)
    monkeypatch.setattr(rdma, "Adapter", lambda port: adapter(port=port, verbs=None))
    small = SimpleNamespace(capacity=Capacity(sends, 4, 4, inline), close=lambda: None)
    monkeypatch.setattr(connection, "Queue", lambda *_: small)
    root = machine(tmp_path, {"proc/self/status": ""})
    add_device(root, "mlx5_0", {0: ("10.0.1.1", "RoCE v2", "eth1")})
    rows = {row.what: row for row in rdma.examine(GIB, True, root)}
    assert (rows["RDMA mlx5_0/1"].state, rows["RDMA"].state) == (CheckState.MISSING, CheckState.MISSING)
    assert f"support {sends} work requests and {inline} inline bytes" in rows["RDMA mlx5_0/1"].why


@pytest.mark.parametrize(("limit", "state"), [(GIB, CheckState.OK), (GIB - 1, CheckState.MISSING)])
def test_memlock_limit_must_cover_the_arena_for_rdma(
    limit: int, state: CheckState, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("resource.getrlimit", lambda kind: (limit, limit))
    root = machine(tmp_path, {"proc/self/status": "CapEff:\t0000000000000000\n"})
    add_device(root, "siw0", {}, node="4: RNIC")
    (row,) = (row for row in rdma.examine(GIB, True, root) if row.what == "locked memory")
    assert (row.state, row.prevents_serving) == (state, state is CheckState.MISSING)


@pytest.mark.parametrize(
    ("files", "state"),
    [
        ({}, None),
        ({"dev/kfd": ""}, CheckState.OK),
        ({"proc/driver/nvidia/version": "NVIDIA UNIX x86_64 Kernel Module"}, CheckState.MISSING),
        ({"proc/driver/nvidia/version": "NVIDIA UNIX Open Kernel Module for x86_64"}, CheckState.OK),
        (
            {"proc/driver/nvidia/version": "NVIDIA UNIX x86_64 Kernel Module", "sys/module/nvidia_peermem/x": ""},
            CheckState.MISSING,
        ),
    ],
)
def test_gpudirect_support_is_detected(files: dict[str, str], state: CheckState | None, tmp_path: Path) -> None:
    root = machine(tmp_path, {"proc/self/status": "", **files})
    add_device(root, "siw0", {}, node="4: RNIC")
    found = [row.state for row in rdma.examine(GIB, False, root) if row.what == "GPUDirect"]
    assert found == ([] if state is None else [state])


def test_gpus_are_named_as_their_drivers_report_them(tmp_path: Path) -> None:
    assert software.gpu(tmp_path).state is CheckState.MISSING
    root = machine(
        tmp_path, {"proc/driver/nvidia/gpus/0000:01:00.0/information": "Model: \t\t NVIDIA H200\nIRQ: 5\n", "dev/kfd": ""}
    )
    row = software.gpu(root)
    assert row.state is CheckState.SLOW
    assert row.why.startswith("NVIDIA H200, an AMD GPU: not used")


@pytest.mark.parametrize(
    ("files", "state", "quota"),
    [
        ({"sys/fs/cgroup/a/b/cpu.max": "150000 100000\n", "sys/fs/cgroup/a/cpu.max": "max 100000\n"}, CheckState.SLOW, "1.5"),
        ({"sys/fs/cgroup/a/b/cpu.max": "max 100000\n", "sys/fs/cgroup/a/cpu.max": "50000 100000\n"}, CheckState.SLOW, "0.5"),
        ({"sys/fs/cgroup/a/b/cpu.max": "1600000 100000\n"}, CheckState.OK, None),
        ({}, CheckState.OK, None),
    ],
)
def test_core_count_follows_the_cpu_quota(
    files: dict[str, str], state: CheckState, quota: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: set(range(8)))
    row = software.cores(machine(tmp_path, {"proc/self/cgroup": "0::/a/b\n", **files}))
    assert row.state is state
    assert row.why == ("8" if quota is None else f"8, of which the container's quota allows {quota}")


def test_missing_packages_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    wanted = ["rich>=13", 'pytest>=8; extra == "router"', "no-such-thing[x]>=1; extra == 'router'", 'nor-this; extra == "other"']
    monkeypatch.setattr("importlib.metadata.requires", lambda name: wanted)
    row = software.packages("router", "the router")
    assert row.state is CheckState.MISSING
    assert row.why == "the router needs no-such-thing"
    assert row.hint == "pip install 'kvferry[router]'"


def test_only_a_failed_required_check_prevents_serving() -> None:
    preventing = [
        (state, needed)
        for state in CheckState
        for needed in (False, True)
        if Row("x", state, "y", needed=needed).prevents_serving
    ]
    assert preventing == [(CheckState.MISSING, True)]


@pytest.mark.parametrize(
    ("variable", "value", "what"),
    [
        ("KVFERRY_STORE_BYTES", "1024TiB", "memory"),
        ("KVFERRY_SIDECAR", '{"store_bytes": "1024TiB"}', "memory"),
        ("KVFERRY_SIDECAR", '{"mtls_dir": "/nonexistent"}', "mTLS"),
        ("KVFERRY_SIDECAR", '{"path": "rdma", "rdma_devices": "absent0"}', "RDMA"),
    ],
)
def test_settings_that_the_sidecar_cannot_meet_fail_the_doctor(monkeypatch, variable, value, what):
    monkeypatch.setenv(variable, value)
    assert what in [row.what for row in examine(DoctorConfig(port=0)) if row.prevents_serving]


def test_long_temporary_directory_passes_because_a_sidecar_avoids_it(monkeypatch, tmp_path):
    (folder := tmp_path / ("job" * 40)).mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(folder))
    assert network.descriptor_passing().state is CheckState.OK


def test_reserved_huge_pages_count_as_memory_for_the_sidecar(monkeypatch):
    monkeypatch.setattr(memory, "free_huge_pages", lambda _: SimpleNamespace(free=1 << 20, page_bytes=GIB))
    assert memory.available(1 << 50).state is CheckState.OK


def test_doctor_ignores_a_package_that_only_another_python_needs(monkeypatch):
    requirements = ['absent-one; python_version < "3.0" and extra == "router"', 'absent-two; extra == "router"']
    monkeypatch.setattr(software.metadata, "requires", lambda _: requirements)
    assert software.packages("router", "the router").why == "the router needs absent-two"
