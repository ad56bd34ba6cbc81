"""Held loads and direct paths in a real sidecar's status, metrics and ``kvferry blocks``."""

import json
import re

import httpx
import pytest

from kvferry.cli import main
from kvferry.config import PathPolicy
from kvferry.transfer.exchange.messages import HeldLoad, Holds
from kvferry.types import Path
from tests.fakes.vllm import free_port
from tests.workers.conftest import random_kv, wait_until

STALLED = HeldLoad("r1#7", 5, "10.0.0.7:7100", "the source \x1b[2J stalled")


@pytest.fixture
def port():
    return free_port()


@pytest.fixture
def sidecar(start_sidecar, port):
    return start_sidecar(metrics_listen=f"127.0.0.1:{port}")


@pytest.fixture
def client(connect, sidecar):
    return connect(sidecar=sidecar)


@pytest.fixture
def hold(client, sidecar):
    """Post a rank's held loads, and wait until its sidecar lists them."""
    engine = client.register(random_kv(8, 4))._session.engine

    def hold(*loads):
        engine.run(engine.post, Holds(loads))
        wait_until(lambda: len(sidecar.status().holdings) == len(loads))

    return hold


def read_metric(port, name, label=""):
    text = httpx.get(f"http://127.0.0.1:{port}/metrics", trust_env=False).text
    return sum(map(float, re.findall(rf"^kvferry_sidecar_{name}{{{label}.*}} (\S+)$", text, re.MULTILINE)))


def test_blocks_reserved_by_a_stalled_kv_load_are_listed_until_the_load_ends(sidecar, hold, port, capsys):
    def run(*flags):
        assert main(["blocks", "--held", f"--daemon={sidecar.node.control}", *flags]) == 0
        return capsys.readouterr().out

    def list_held(*flags):
        return [each for node in json.loads(run("--json", *flags)) for each in node["held"]]

    hold(STALLED)
    [first] = list_held()
    expected = {"request": "r1#7", "stage": "handoff", "blocks": 5, "ranges": [], "peer": STALLED.peer, "cause": STALLED.why}
    assert first.items() >= (expected | {"remaining_seconds": None}).items()
    shown = run()
    assert all(text in shown for text in ("r1#7", "handoff from 10.0.0.7:7100", "5 in the engine", r"source \x1b[2J stalled"))

    hold(STALLED, HeldLoad("r2", 2, "10.0.0.8:7100", "x" * 10_000))
    older, newer = list_held()
    assert older["held_seconds"] - newer["held_seconds"] >= first["held_seconds"] > 0
    assert len(newer["cause"]) == 300
    assert [each["request"] for each in list_held("--request=r2")] == ["r2"]
    assert read_metric(port, "held_load_blocks") == 7
    assert read_metric(port, "oldest_hold_seconds") >= older["held_seconds"]

    hold()
    assert (list_held(), read_metric(port, "held_load_blocks")) == ([], 0)


def test_sidecar_forgets_a_stalled_kv_load_when_its_engine_disconnects(client, sidecar, hold):
    hold(STALLED)
    client.close()
    wait_until(lambda: not sidecar.status().holdings)


def test_stalled_kv_load_does_not_delay_a_sidecar_drain(sidecar, hold):
    hold(STALLED)
    assert main(["drain", sidecar.node.control, "--timeout=1h"]) == 0


def test_nixl_handoff_appears_as_nixl_in_the_sidecars_metrics_and_status(client, connect, sidecar, port, monkeypatch):
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    monkeypatch.setenv("UCX_TLS", "tcp")
    source, target = (each.register(random_kv(8, 4), device_path="nixl") for each in (client, connect()))
    outgoing = source.send("r1", 2)
    outgoing.write([1, 5])
    [report] = target.receive("r1", [0, 3], source.address).result()
    outgoing.result()
    assert wait_until(lambda: read_metric(port, "transfer_bytes_total", 'path="nixl"')) == report.bytes
    assert [each.report.path for each in sidecar.status().handoffs] == [Path.NIXL]


@pytest.mark.parametrize("path", [Path.RDMA_DIRECT, Path.NIXL])
def test_direct_rdma_and_nixl_appear_in_metrics_but_cannot_be_chosen_as_the_sidecars_transport(sidecar, port, path):
    text = httpx.get(f"http://127.0.0.1:{port}/metrics", trust_env=False).text
    assert f'kvferry_sidecar_transfers_total{{outcome="complete",path="{path.value}",traffic="handoff"}} 0.0' in text
    for form in ("{}", "require={}", "prefer={}", "allow=tcp,{}"):
        with pytest.raises(ValueError, match="expected auto, shm, rdma, tcp"):
            PathPolicy.parse(form.format(path.value))
    assert main(["doctor", f"--require={path.value}"]) == 2
