"""RDMA options and GID selection, as seen in packets and in the kernel's tables."""

import contextlib
import json
import subprocess
import sys

from kvferry.transfer.verbs.libibverbs import objects
from kvferry.types import Path
from tests.rdma.pair import LAYOUT, SECONDS, TOKENS, daemons
from tests.support.daemons import all_free

# Prints the TOS byte and the IP length of the first RoCE v2 packets that arrive on an interface.
CAPTURE = """
import socket, sys
sock = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
sock.bind((sys.argv[1], 0x0800))
print(flush=True)
found = []
while len(found) < 20:
    packet = sock.recv(9000)
    if packet[9] == socket.IPPROTO_UDP and int.from_bytes(packet[22:24]) == 4791:
        found.append([packet[1], len(packet)])
print(found)
"""


async def test_sidecar_rdma_flags_appear_in_the_sent_packets(tmp_path, hosts):
    flags = ["--rdma-traffic-class=106", "--rdma-mtu=1024", "--rdma-chain-length=3", "--rdma-queue-depth=2048"]
    flags += ["--rdma-devices=rxe:1", "--rdma-timeout=16"]
    async with daemons(tmp_path, hosts, flags=(flags, ["--rdma-protection=region"])) as pair:
        with hosts[1].start(sys.executable, "-S", "-c", CAPTURE, hosts[1].netdev) as capture:
            try:
                capture.stdout.readline()
                report = await pair.hand_off()
                packets = json.loads(capture.communicate(timeout=SECONDS)[0])
            finally:
                capture.kill()
        assert (report.path, report.bytes) == (Path.RDMA, LAYOUT.layers * 2 * TOKENS * LAYOUT.token_bytes)
        assert {tos for tos, _ in packets} == {106}
        assert 1024 < max(length for _, length in packets) < 1100
        assert await all_free(pair.source)
        assert await all_free(pair.target)
        assert sum(use.broken for use in (await pair.source.status()).rails) == 0


def test_ipv4_gids_of_this_network_namespace_are_local_and_have_a_netdev(port):
    assert all(gid.is_local and gid.netdev for gid in port.gids if gid.address.version == 4)


def test_partition_keys_of_a_renamed_device_can_be_read(port):
    with contextlib.closing(objects.Context(port.device)) as context:
        subprocess.run(["rdma", "dev", "set", port.device, "name", "renamed"], check=True)
        try:
            assert objects.is_name_stale("renamed")
            assert context.query_pkey(port.number, 0) == 0xFFFF
        finally:
            subprocess.run(["rdma", "dev", "set", "renamed", "name", port.device], check=True)
    assert not objects.is_name_stale(port.device)
