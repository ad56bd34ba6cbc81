"""What a peer that owns a connected queue pair can do: write where its live grants let it, and lose its link."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path as FilePath

import numpy as np
import pytest

from kvferry.errors import CancelledByCallerError, StaleGrantError
from kvferry.handoff import Grant
from kvferry.native.status import Status, Verb
from kvferry.transfer.native.verbs import VerbsLink
from kvferry.transfer.regions import Bytes
from kvferry.transfer.verbs.device import Port
from kvferry.transfer.verbs.faults import WorkStatus
from tests.rdma.raw_peer import WRITE, RawPeer
from tests.transfer.hand_made import COMMAND, MAGIC, WHOLE, eventually, open_descriptors, tag_of
from tests.transfer.transports.target_rig import LAYOUT, PATIENCE, Target

pytestmark = pytest.mark.usefixtures("plaintext")

GIVEN_UP = CancelledByCallerError("given up")


@pytest.fixture
def target(tmp_path: FilePath) -> Iterator[Target]:
    made = Target.make(tmp_path)
    yield made
    made.close()


def works(target: Target, port: Port) -> None:
    """Another peer is served as if nothing had been."""
    grant = target.gate.open(16)
    with RawPeer(target, port) as honest:
        assert honest.write(grant, WHOLE) is Status.OK
        target.gate.wait_complete(grant)
    target.gate.adopt(grant)


def test_memory_stays_registered_while_a_peer_has_keys_to_it(target: Target, port: Port) -> None:
    grant = target.gate.open(16)
    with RawPeer(target, port) as peer:
        (first, *_) = peer.keys(grant)
        assert not target.regions.deregister(0, 0.05)
        assert peer.put_at(first["address"], first["key"]) is WorkStatus.SUCCESS
        target.gate.revoke(grant, GIVEN_UP)
        assert target.regions.deregister(0, PATIENCE)
        assert peer.put_at(first["address"], first["key"]) is WorkStatus.REM_ACCESS_ERR


def test_deregistered_memory_gets_no_rkeys(target: Target, port: Port) -> None:
    grant = target.gate.open(16)
    with RawPeer(target, port) as peer:
        assert target.regions.deregister(0, PATIENCE)
        peer.ask(grant.grant, grant.epoch)
        assert peer.heard()[0] == Status.NOT_REGISTERED


def test_sender_that_retries_a_completed_rdma_write_is_told_that_it_succeeded(target: Target, port: Port) -> None:
    """A rail may break between the last write and its acknowledgement, and another go on."""
    grant = target.gate.open(16)
    with RawPeer(target, port) as peer:
        peer.keys(grant)
        whole = tag_of(WHOLE), 0, 0, LAYOUT.block_bytes
        peer.tell(0, COMMAND.pack(MAGIC, WRITE, 0, 0, 7, 0, 1, grant.grant, grant.epoch, 0, *whole))
        target.gate.wait_complete(grant)
        for op, status in ((7, Status.OK), (8, Status.STALE_WINDOW)):
            peer.ask(grant.grant, grant.epoch, op=op)
            assert peer.heard()[0] == status
    target.gate.adopt(grant)


def test_peer_cannot_use_the_rkey_of_another_peers_control_mailbox(target: Target, port: Port) -> None:
    with RawPeer(target, port) as honest, RawPeer(target, port) as hostile:
        address, key, _ = honest.rail.mailbox
        assert hostile.put_at(address, key) is WorkStatus.REM_ACCESS_ERR
        assert honest.put_at(address, key) is WorkStatus.SUCCESS


def test_peers_that_connect_and_disconnect_during_a_pending_transfer_leak_no_file_descriptors(target: Target, port: Port) -> None:
    grant = target.gate.open(16)
    with RawPeer(target, port) as stays:

        def visit() -> None:
            with RawPeer(target, port, stays) as another:
                another.keys(grant)

        visit()
        after_one = open_descriptors()
        for _ in range(8):
            visit()
        assert eventually(lambda: open_descriptors() <= after_one)


def write_while_allowed(peer: RawPeer, address: int, key: int) -> WorkStatus:
    while (end := peer.put_at(address, key)) is WorkStatus.SUCCESS:
        pass
    return end


def test_no_rdma_write_lands_after_the_peers_write_permission_is_revoked(target: Target, port: Port) -> None:
    for _ in range(8):
        grant = target.gate.open(16)
        with RawPeer(target, port) as peer, ThreadPoolExecutor() as threads:
            (first, *_) = peer.keys(grant)
            start = int(first["address"]) - target.arena.bytes.ctypes.data
            written = target.arena.bytes[start : start + 8]
            before = written.copy()
            peer.arena.bytes[:8] = before ^ 1
            end = threads.submit(write_while_allowed, peer, int(first["address"]), int(first["key"]))
            assert eventually(partial(differ, written, before))
            target.gate.revoke(grant, GIVEN_UP)
            target.gate.wait_all_free()
            written[:] = 0  # another's by now
            assert end.result(PATIENCE) is WorkStatus.REM_ACCESS_ERR
            assert not written.any()


def differ(one: Bytes, other: Bytes) -> bool:
    return not np.array_equal(one, other)


def write_and_cancel(link: VerbsLink, grant: Grant, numbers: Iterator[int]) -> Status:
    """Until the link has ended."""
    place = np.zeros(1, np.int64)
    while True:
        number = next(numbers)
        scope = grant.grant, grant.epoch
        status = link.submit(number, Verb.WRITE, 0, *scope, bytes(16), 0, 0, place, place, place + 8, math.inf)
        if status is not Status.OK:
            return Status(status)
        link.cancel(number)


def poll(link: VerbsLink) -> int:
    """Until the link has ended; how many batches did."""
    return sum(len(link.poll(0.01)) for _ in iter(lambda: link.ended, True))


def has_many(numbers: Iterator[int]) -> bool:
    return next(numbers) > 2000


def test_concurrent_writes_are_safe_while_an_added_queue_pair_fails_and_the_link_closes(target: Target, port: Port) -> None:
    for _ in range(4):
        grants = [target.gate.open(16) for _ in range(4)]
        with RawPeer(target, port) as peer, RawPeer(target, port, peer) as beside, ThreadPoolExecutor() as threads:
            numbers = itertools.count(1)
            polled = threads.submit(poll, peer.link)
            ends = [threads.submit(write_and_cancel, peer.link, grant, numbers) for grant in grants]
            beside.join(peer.link)  # its key is of other memory: it fails
            assert eventually(partial(has_many, numbers))
            peer.link.end()
            assert {end.result(PATIENCE) for end in ends} == {Status.PEER_LOST}
            assert polled.result(PATIENCE) > 0
        for grant in grants:  # The link's end fails only the grants that it has used, and a thread may not have sent any write.
            with suppress(StaleGrantError):
                target.gate.revoke(grant, GIVEN_UP)
        target.gate.wait_all_free()
