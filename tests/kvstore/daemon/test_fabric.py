import socket
import subprocess
from collections import Counter

import pytest
from prometheus_client import generate_latest

from kvferry.common.metrics import SIDECAR_TABLE, Metrics
from kvferry.kvstore.daemon.fabric import FabricMonitor, Sample, Usage
from kvferry.kvstore.daemon.monitoring.exporter import FabricMetrics
from kvferry.transfer.fabric.diagnosis import Cause, Signal, classify
from kvferry.transfer.fabric.port_counters import PortCounters
from kvferry.transfer.fabric.tcp_info import TcpConnections
from kvferry.transfer.verbs.device import discover
from tests.transfer.verbs.rdma_machine import add_device, write


@pytest.mark.parametrize(
    ("counts", "cause"),
    [
        ({"cnp_received": 50, "retransmits": 100, "xmit_wait": 5000, "sequence_errors": 2}, None),
        ({"rnr_naks": 500}, None),
        ({"xmit_wait": 10**8}, Cause.CONGESTION),
        ({"ecn_marked": 10**5}, Cause.CONGESTION),
        ({"sequence_errors": 90}, Cause.LOSS),
        ({"sequence_errors": 90, "cnp_received": 10**4}, Cause.CONGESTION),
        ({"physical_errors": 90, "cnp_received": 10**4}, Cause.LOSS),
        ({"ack_timeouts": 90, "carrier_changes": 2}, Cause.FLAPPING),
    ],
)
def test_network_fault_cause_is_diagnosed_from_error_counters(counts, cause):
    assert classify({Signal.SENT_PACKETS: 10**6} | {Signal(name): count for name, count in counts.items()}).cause is cause


def test_sender_throttled_by_max_send_rate_is_not_diagnosed_as_a_network_fault():
    found = classify({Signal.THROTTLED_MICROSECONDS: 1_500_000})
    assert (found.cause, found.is_capped, found.evidence) == (None, True, ("--max-send-rate delayed the sender for 1.5 s",))


@pytest.mark.parametrize(
    ("packets", "counter", "event", "cause"),
    [
        ("counters/port_xmit_packets", "rp_cnp_handled", "cnp_received", Cause.CONGESTION),  # mlx5
        ("hw_counters/tx_pkts", "seq_err_naks_rcvd", "sequence_errors", Cause.LOSS),  # bnxt_re
        ("hw_counters/ip6OutPkts", "cnpHandled", "cnp_received", Cause.CONGESTION),  # irdma
        ("hw_counters/sent_pkts", "completer_retry_err", "retransmits", Cause.LOSS),  # rxe
    ],
)
async def test_driver_counters_reach_metrics_and_diagnosis(tmp_path, packets, counter, event, cause):
    add_device(tmp_path, "nic", {})
    monitor = FabricMonitor("127.0.0.1", root=tmp_path)
    metrics = Metrics(SIDECAR_TABLE, "")
    monitor.on_sample = FabricMetrics(metrics).add
    for step in (1, 2):
        write(
            tmp_path / "sys/class/infiniband/nic/ports/1", {packets: str(1000 * step), f"hw_counters/{counter}": str(70 * step)}
        )
        monitor.watch_ports(discover(tmp_path))
        await monitor.refresh()
    assert metrics.registry.get_sample_value("rdma_events_total", {"port": "nic/1", "event": event}) == 70
    found = classify(monitor.get_deltas(600, port="nic/1"))
    assert found.cause is cause
    assert found.evidence[0].endswith(": 70 in 1,000 packets")
    assert monitor.get_deltas(600, port="other/1") == monitor.get_deltas(0) == {}


@pytest.mark.parametrize(
    ("increases", "cause", "evidence"),
    [
        ({"rp_cnp_handled": 5000}, Cause.CONGESTION, "CNPs received: 5,000"),
        ({"rp_cnp_handled": 5, "packet_seq_err": 90}, Cause.LOSS, "sequence error NAKs: 90"),
        ({"rp_cnp_handled": 0}, None, None),
        ({}, None, "an RDMA port has no readable counters"),
    ],
)
async def test_rdma_faults_are_diagnosed_from_netlink_counters_if_the_pods_sysfs_has_none(
    tmp_path, monkeypatch, increases, cause, evidence
):
    add_device(tmp_path, "nic", {})
    monitor = FabricMonitor("127.0.0.1", root=tmp_path)
    totals = Counter()
    monkeypatch.setattr("kvferry.transfer.fabric.netlink.read_rdma_counters", lambda *port: {("nic", 1): totals}[port])
    monitor.watch_ports(discover(tmp_path))
    for _ in range(2):
        totals.update(increases)
        await monitor.refresh()
    found = classify(monitor.get_deltas(600, port="nic/1"))
    assert found.cause is cause
    assert [line.startswith(evidence) for line in found.evidence] == ([True] if evidence else [])
    assert not classify(monitor.get_deltas(600, peer="over TCP")).evidence


def test_port_counters_survive_resets_and_failed_reads(tmp_path):
    counters = PortCounters(tmp_path)
    deltas = []
    for value in ("100", "N/A (no PMA)", "130", "4"):
        write(tmp_path, {"counters/port_xmit_packets": value, "hw_counters/tx_pkts": value})
        deltas.append(counters.read_deltas()[Signal.SENT_PACKETS])
    assert deltas == [0, 0, 30, 4]


def test_tcp_info_matches_ss_and_does_not_keep_connections_open():
    connections = TcpConnections()
    with socket.create_server(("127.0.0.1", 0)) as server:
        with socket.create_connection(server.getsockname()) as original:
            sender = original.dup()
            connections.add("peer", original)
        with server.accept()[0] as receiver:
            with sender:
                for _ in range(7):
                    sender.send(b"x")
                    receiver.send(receiver.recv(1))
                    sender.recv(1)
                (sample,) = connections.sample()
                shown = subprocess.check_output(["ss", "-tin", f"dport = {server.getsockname()[1]}"], text=True)
                assert f" data_segs_out:{sample.deltas[Signal.SENT_PACKETS]} " in shown
                assert f" rtt:{sample.rtt_seconds * 1e3:g}/" in shown
                assert connections.sample()[0].deltas[Signal.SENT_PACKETS] == 0
            assert receiver.recv(1) == b""
    with socket.socket():  # reuses a descriptor
        assert connections.sample() == []


def test_per_peer_metric_labels_are_limited_in_number_and_expire():
    metrics = Metrics(SIDECAR_TABLE, "")
    usage = Usage(Counter({Signal.RETRANSMITS: 1}))
    exporter = FabricMetrics(metrics)
    exporter.add(Sample(0, {}, {f"old{number}": usage for number in range(100)}, {}, 0))
    assert metrics.registry.get_sample_value("tcp_events_total", {"peer": "(other)", "event": "retransmits"}) == 68
    exporter.add(Sample(1000, {}, {"new": usage}, {}, 0))
    assert metrics.registry.get_sample_value("tcp_events_total", {"peer": "new", "event": "retransmits"}) == 1
    assert b'peer="old' not in generate_latest(metrics.registry)
