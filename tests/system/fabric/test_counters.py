"""The diagnosis of faults on a real TCP connection."""

import contextlib
import os
import socket
import subprocess
import sys
import time

import pytest

from kvferry.kvstore.daemon.fabric import FabricMonitor
from kvferry.transfer.fabric.diagnosis import Cause, classify

SINK = """
import socket
stream = socket.create_server(("", 7200)).accept()[0].makefile("rwb")
while stream.read(1 << 20):
    stream.write(b".")
    stream.flush()
"""


def run(*commands):
    for command in commands:
        subprocess.run(command.split(), check=True)


def connect(address):
    while True:
        with contextlib.suppress(ConnectionRefusedError):
            return socket.create_connection((address, 7200), 60)
        time.sleep(0.1)


# The far end shapes its ACKs, which delays them as a switch's queue would, or drops the packets with every 64th IP ID.
FAULTS = {
    None: "true",
    Cause.CONGESTION: "tc qdisc add dev far root tbf rate 200kbit burst 2kb latency 500ms",
    Cause.LOSS: "tc qdisc add dev far ingress && "
    "tc filter add dev far ingress protocol ip u32 match u16 0 0x3f at 4 action mirred egress redirect dev lo",
    Cause.FLAPPING: "ip link set far down && ip link set far up",
}


@pytest.mark.parametrize("cause", FAULTS)
async def test_injected_tcp_fault_is_diagnosed_with_the_right_cause(network, request, cause):
    host = network.add_host(f"sink-{cause}")

    def run_on_host(script):
        assert host.start("shell", "sh", "-c", script).wait() == 0, host.log.read_text()

    host.start("sink", sys.executable, "-c", SINK)
    run_on_host(f"ip link add far type veth peer name near netns {os.getpid()}")
    request.addfinalizer(lambda: run("ip link delete near"))
    run_on_host("ip address add 198.51.100.2/24 dev far && ip link set far up")
    run("ip address add 198.51.100.1/24 dev near", "ip link set near gso_max_segs 1 up")
    monitor = FabricMonitor("127.0.0.1")
    with connect("198.51.100.2") as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")  # BBR avoids building a queue.
        monitor.watch_connection("decode.rank1", sock)
        await monitor.refresh()
        run_on_host(FAULTS[cause])
        for _ in range(8):
            sock.sendall(bytes(1 << 20))
            sock.recv(1)
            await monitor.refresh()
    diagnosis = classify(monitor.get_deltas(600, peer="decode"))
    print(diagnosis)
    assert diagnosis.cause is cause
    assert classify(monitor.get_deltas(600, peer="another")).cause is None
