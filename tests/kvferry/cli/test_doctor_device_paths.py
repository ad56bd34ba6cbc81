"""How two doctors run the device paths in step and what they recommend. The ranks are scripted."""

import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest

from kvferry import security
from kvferry.cli import main
from kvferry.cli.checks import pair
from kvferry.cli.checks.device_paths import check, ranks
from kvferry.cli.checks.device_paths.verdict import PATHS, Engine, Failure, Fault, Outcome, Rate, describe, recommend
from kvferry.cli.checks.peer_protocol import Talk
from kvferry.cli.checks.row import CheckState
from kvferry.common.options import parse
from kvferry.config import DoctorConfig
from kvferry.errors import ProtocolError
from kvferry.types import DevicePath
from tests.kvferry.cli import scripted_rank


def make_outcomes(*results, engine=Engine.VLLM):
    """Each result is a rate or a Fault."""
    return [
        Outcome(path, engine, {}, Failure(each, "why"))
        if isinstance(each, Fault)
        else Outcome(path, engine, {"send": Rate((each, 99.0), "x"), "receive": Rate((99.0, 99.0), "x")})
        for path, each in zip(PATHS, results, strict=True)
    ]


@pytest.mark.parametrize(
    ("results", "setting", "why"),
    [
        ((10, 40, 30), "auto", "rdma is 4.0 times"),
        ((10, Fault.UNAVAILABLE, 30), "auto", "nixl is 3.0 times"),
        ((10, 20, 90), "auto", "nixl is 9.0 times as fast"),
        ((10, 11, 2), "staged", "no direct path is 1.2 times"),
        ((10, Fault.UNAVAILABLE, Fault.HUNG), "staged", "no direct path works"),
        ((10, 40, Fault.CRASHED), "rdma", "could use nixl"),
        ((10, 40, Fault.HUNG), "rdma", "could use nixl"),
        ((10, Fault.CORRUPT, 30), "nixl", "could use rdma"),
        ((Fault.UNAVAILABLE, 40, 30), None, "needs the staged path"),
    ],
)
def test_doctor_recommends_a_gpu_transfer_method_from_its_measurements(results, setting, why):
    row = recommend(make_outcomes(*results))
    assert row.data.get("device_path") == setting
    assert why in row.why


def test_recommended_setting_is_shown_for_each_engine_and_the_chart():
    vllm, sglang = (recommend(make_outcomes(10, 20, 90, engine=engine)).data["settings"] for engine in Engine)
    helm = {
        "helm": "--set engine.connector.device_path=auto",
        "helm also needs": "nixl.resources; see docs/deploy/gpu.md#direct-paths",
    }
    assert vllm == {"kv_connector_extra_config": '{"device_path": "auto"}', **helm}
    assert sglang == {"environment": "KVFERRY_DEVICE_PATH=auto", **helm}


@pytest.mark.parametrize("fault", Fault)
def test_doctor_treats_a_fault_on_an_optional_transfer_path_as_fatal_only_if_it_corrupts_data(fault):
    outcomes = make_outcomes(fault, fault, fault)
    assert [describe(each, DevicePath.NIXL).prevents_serving for each in outcomes] == [True, fault is Fault.CORRUPT, True]


@pytest.fixture
def create(monkeypatch):
    def create(num_gpus, *flags):
        monkeypatch.setattr(check, "_count_gpus", lambda: num_gpus)
        return check.DevicePathCheck(parse(DoctorConfig, ["--gpu", *flags], {}, prog="doctor"))

    return create


@pytest.fixture
def script(monkeypatch):
    return lambda text: monkeypatch.setattr(check, "Ranks", partial(scripted_rank.ScriptedRanks, text))


@pytest.fixture
def meet(machine):
    """Run two doctors, and return the rows of each by name. The second one must have ``--peer``."""

    def meet(*devices):
        with socket.socket() as held, ThreadPoolExecutor(2) as threads:
            held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            held.bind(("127.0.0.1", 0))
            address = f"127.0.0.1:{held.getsockname()[1]}"
            sides = [
                threads.submit(list, pair.examine(*where, 30.0, False, devices=each))
                for where, each in zip([(address, ""), ("", address)], devices, strict=True)
            ]
            return [{row.what: row for row in side.result()} for side in sides]

    return meet


PEER = "--peer=127.0.0.1:1"  # It only decides who sends first.


@pytest.mark.parametrize(
    ("failure", "fault", "setting"),
    [
        ("unavailable:rdma:open:1:1", "unavailable", "auto"),
        ("unavailable:rdma:transfer:1:1", "unavailable", "auto"),
        ("unavailable:rdma:transfer:1:2", "unstable", "nixl"),
        ("unavailable:rdma:transfer:1:5", "unavailable", "auto"),  # It works in one direction.
        ("corrupt:rdma:verify:1:8", "corrupt", "nixl"),
    ],
)
def test_device_path_failure_on_one_gpu_is_reported_on_both_hosts_and_other_paths_still_pass(
    create, script, meet, failure, fault, setting
):
    script(failure)
    two, one = meet(create(2), create(1, PEER))
    for rows, why in ((two, "GPU 1: as \x1b scripted"), (one, "the peer reports: GPU 1: as  scripted")):
        for engine in Engine:
            row = rows[f"rdma path, {engine.value} cache"]
            assert (row.why, row.data["fault"], row.prevents_serving) == (why, fault, fault == "corrupt")
            assert rows[f"device path for {engine.value}"].data["device_path"] == setting
        rate = "6.00 GB/s over nixl-carrier (3.00 to 3.00 per GPU)"
        assert rows["nixl path, SGLang cache"].why == f"send {rate}; receive {rate}; all bytes verified"


@pytest.mark.parametrize(
    ("fault", "seconds", "why"),
    [
        (Fault.CRASHED, 60, "the process crashed in step prepare (Killed); its last output: last \x1b[2J words"),
        (Fault.HUNG, 0.05, "step prepare did not end in time"),
    ],
)
def test_doctor_reports_and_replaces_a_test_process_that_crashes_or_hangs(monkeypatch, fault, seconds, why):
    monkeypatch.setattr(ranks, "COMMAND", (sys.executable, "-m", scripted_rank.__name__, f"{fault.value}:rdma:prepare:0:1"))
    with closing(ranks.Ranks(1)) as started:
        assert started.call("open", [(0, Engine.VLLM, DevicePath.RDMA)], time.monotonic() + 60) == [(7100, 8)]
        [process] = started._processes
        [failure] = started.call("prepare", [(0, "")], time.monotonic() + seconds)
        assert (failure.fault, failure.why[: len(why)]) == (fault, why)
        started.close()
        assert process._process.returncode == -9
        assert started.call("open", [(0, Engine.VLLM, DevicePath.NIXL)], time.monotonic() + 60) == [(7100, 8)]


@pytest.mark.parametrize("flags", [(), ("--device-path=auto",)])
def test_doctor_reports_a_peer_that_cannot_test_gpu_transfers_and_still_tests_the_network(create, meet, flags):
    ours, theirs = meet(create(1, *flags), None)
    assert (ours["device paths"].state, ours["device paths"].prevents_serving) == (CheckState.MISSING, bool(flags))
    assert list(theirs) == ["TCP to 127.0.0.1", "RDMA to 127.0.0.1"]


def test_two_host_doctor_check_fails_on_both_hosts_if_one_has_no_gpu(create, meet):
    without, other = meet(create(0), create(8, PEER))
    assert without["device paths"].prevents_serving
    assert other["device paths"].prevents_serving
    assert other["device paths"].why == "the peer reports: torch is missing or finds no GPU"


def test_device_path_check_reports_that_the_certificate_lacks_the_sidecar_role(create, meet, tmp_path, monkeypatch):
    assert main(["certs", str(tmp_path / "certs")]) == 0
    monkeypatch.setattr("kvferry.security.credentials._credentials", security.Credentials(tmp_path / "certs/admin", None))
    for rows in meet(create(1), create(1, PEER)):
        assert "lacks their role" in rows["device paths"].why


OFFER = {"gpus": 1, "tokens": 16, "seconds": 30.0, "host": False}
OPENED = {"results": [[7100, 8]]}
DONE = {"results": [[]]}


@pytest.mark.parametrize(
    "messages",
    [
        [OFFER | {"gpus": 17}],
        [OFFER | {"gpus": 0}],
        [OFFER | {"seconds": float("nan")}],
        [OFFER, {"results": []}],
        [OFFER, {"results": [["elsewhere:7100", 8]]}],
        [OFFER, {"failure": ["new", "", ""]}],
        [OFFER, OPENED, DONE, {"results": [[0.0, "tcp", ""]]}],
        [OFFER, OPENED, DONE, {"results": [[1e9, "\x1b[2J", ""]]}],
    ],
)
def test_invalid_message_from_the_peer_doctor_ends_the_device_path_check_with_a_protocol_error(create, script, messages):
    script("none")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        peer = Talk(socket.create_connection(listener.getsockname()))
        talk = Talk(listener.accept()[0])
    with closing(peer), closing(talk):
        for message in messages:
            peer.tell(message)
        with pytest.raises(ProtocolError, match="invalid message"):
            list(create(1, PEER).examine(talk))


@pytest.mark.parametrize("flag", ["--prompt-tokens=0", "--path-timeout=0", "--path-timeout=2h", "--device-path=nvlink"])
def test_invalid_option_is_named(flag, capsys):
    assert main(["doctor", "--gpu", flag]) == 2
    assert flag.partition("=")[0] in capsys.readouterr().err
