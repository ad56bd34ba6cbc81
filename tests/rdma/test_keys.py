"""The rkeys that a target issues: memory windows for fragmented grants, and region keys with their fence."""

import contextlib
import sys
from dataclasses import replace
from subprocess import PIPE, Popen

import numpy as np
import pytest

from kvferry.config.rdma_settings import Protection, RdmaSettings
from kvferry.errors import CancelledByCallerError
from kvferry.transfer.verbs.faults import WorkStatus
from kvferry.types import Path
from tests.rdma.raw_peer import ANSWER, SCOPE, WRITE, RawPeer
from tests.transfer.ferry_rig import LAYOUT, PATIENCE, POLICIES, Rig, send, spans_by_layer
from tests.transfer.hand_made import COMMAND, MAGIC
from tests.transfer.native.native_rig import sealed
from tests.transfer.transports.far_end import wait_until

RELEASE = 7
ABORTED = CancelledByCallerError("aborted")


@pytest.fixture
def rig(tmp_path):
    with contextlib.closing(Rig(tmp_path)) as made:
        yield made


@pytest.fixture
def region_target(rig, port, monkeypatch):
    ports = [replace(port, settings=RdmaSettings(protection=Protection.REGION))]
    monkeypatch.setattr("tests.transfer.transports.target_rig.PORTS", ports)
    return rig.target()


def pack(kind, window, epoch, op=0, count=0):
    return sealed(COMMAND.pack(MAGIC, kind, 0, 0, op, 0, 0, window, epoch, 0, bytes(16), count, 0, 0))


@pytest.mark.usefixtures("plaintext")
def test_each_writable_range_gets_its_own_rkey_once_enough_memory_windows_are_allocated(rig, port):
    target = rig.target()
    offsets = np.arange(600, dtype=np.uint64) * 64
    windows = iter(range(1, 1 << 20))
    with RawPeer(target, port) as peer:

        @contextlib.contextmanager
        def bound(max_keys):
            target.regions.endpoint.open_window(window := next(windows), 1, 0, offsets, np.full(600, 8, np.uint64))
            peer.sock.sendall(pack(SCOPE, window, 1, count=max_keys))
            yield peer.heard()[1]
            assert target.regions.endpoint.close_window(window)

        def count_keys(max_keys):
            with bound(max_keys) as ranges:
                return len(ranges)

        assert count_keys(2048) == 256
        wait_until(lambda: count_keys(2048) == 600)
        assert count_keys(0) == 256, "version 0.1 accepts no more"
        with bound(2048) as ranges:
            assert ranges[["offset", "length"]].tolist() == [(offset, 8) for offset in offsets]
            assert peer.put_at(ranges[-1]["address"], ranges[-1]["key"]) is WorkStatus.SUCCESS
        assert peer.put_at(ranges[-1]["address"], ranges[-1]["key"]) is WorkStatus.REM_ACCESS_ERR


def test_killed_receiver_process_does_not_hang_on_rdma_memory_windows_shared_by_its_connections(tmp_path):
    with Popen([sys.executable, "-m", "tests.rdma.windows_child", tmp_path], stdin=PIPE, stdout=PIPE) as target:
        assert target.stdout.readline() == b"bound\n"
        target.kill()
        target.wait(40)  # Soft-RoCE waits at least 50 s for a window that is older than its queue pair.


def test_handoffs_complete_and_abort_cleanly_with_whole_region_rkeys(rig, region_target):
    source = rig.source(POLICIES[Path.RDMA])
    gate = region_target.gate
    for is_aborted in (False, True, False):
        grant = gate.open(40)
        blocks = source.blocks(40)
        handoff = source.engine.open(region_target.ticket(grant), blocks, PATIENCE)
        send(handoff, spans_by_layer(grant, 1 if is_aborted else LAYOUT.layers))
        if is_aborted:
            wait_until(lambda grant=grant: gate.arrivals[-1][0] == grant.grant)
            handoff.abort(ABORTED).exception(PATIENCE)
        else:
            handoff.finish().result(PATIENCE)
            gate.wait_complete(grant)
            assert np.array_equal(region_target.pages(grant), source.pages(blocks, 40))
            gate.adopt(grant)
        gate.wait_all_free()


@pytest.mark.parametrize("behavior", ["releases", "is silent", "has a write in flight"])
@pytest.mark.usefixtures("plaintext")
def test_blocks_of_an_aborted_transfer_are_freed_once_the_peer_releases_its_rkey_or_is_disconnected(
    region_target, port, behavior
):
    grant = region_target.gate.open(16)
    with RawPeer(region_target, port) as peer:
        first, *_ = peer.keys(grant)
        assert peer.tell(0, pack(WRITE, 99, 1)) is WorkStatus.SUCCESS
        region_target.gate.revoke(grant, ABORTED)
        peer.sock.recv(ANSWER.size)
        if behavior != "is silent":
            peer.sock.sendall(pack(RELEASE, grant.grant, grant.epoch, op=1 if behavior == "releases" else 2))
        region_target.gate.wait_all_free()
        if behavior == "releases":
            assert len(peer.keys(region_target.gate.open(16)))
        else:
            before = region_target.arena.bytes.copy()
            assert peer.put_at(first["address"], first["key"]) is not WorkStatus.SUCCESS
            assert np.array_equal(region_target.arena.bytes, before)
