"""What a peer that breaks every rule can do to a receiver: fail its own grants, and change no byte outside a live one."""

from __future__ import annotations

import contextlib
import logging
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path as FilePath

import numpy as np
import pytest

from kvferry.errors import (
    CancelledByCallerError,
    PeerUnavailableError,
    ProtocolError,
    Reason,
)
from kvferry.handoff import PagesReady
from kvferry.native.status import Status
from kvferry.transfer.grants import GrantState, writable
from kvferry.transfer.plan import extents
from kvferry.transfer.protocol.wire import Fail, Identity, Refuse, encode
from kvferry.types import Epoch, GrantId, Path
from tests.transfer.hand_made import WHOLE, Writer, command, eventually, works
from tests.transfer.native.native_rig import with_digest
from tests.transfer.transports.target_rig import FINGERPRINT, LAYOUT, Target, address

pytestmark = pytest.mark.usefixtures("plaintext")

PATHS = pytest.mark.parametrize("path", [Path.SHM, Path.TCP], ids=lambda path: path.value)


@pytest.fixture
def target(tmp_path: FilePath) -> Iterator[Target]:
    made = Target.make(tmp_path)
    yield made
    made.close()


# Writes

CACHED = 8
TOKENS = 40
BAD_SPANS = {
    "cached tokens": PagesReady(0, 1, 7, 2),
    "tokens beyond": PagesReady(0, 1, 39, 2),
    "layers beyond": PagesReady(2, 2, 8, 1),
    "no layers": PagesReady(0, 0, 8, 1),
    "no tokens": PagesReady(0, 1, 8, 0),
    "huge": PagesReady(2**32 - 1, 2**32 - 1, 2**32 - 1, 2**32 - 1),
    "other pages": PagesReady(0, 1, 8, 3),
}


@PATHS
@pytest.mark.parametrize("name", BAD_SPANS)
def test_write_with_an_invalid_layer_or_token_range_fails_its_transfer_but_keeps_the_connection_usable(
    target: Target, path: Path, name: str
) -> None:
    grant = target.gate.open(TOKENS, CACHED)
    other = target.gate.open(16)
    with Writer(target, path).greet() as writer:
        assert writer.write(grant, BAD_SPANS[name], PagesReady(0, 1, 8, 2)) is Status.OK
        assert isinstance(target.gate.wait_failed(grant), ProtocolError)
        assert writer.write(grant, PagesReady(1, 1, 8, 2)) is Status.STALE_WINDOW
        assert writer.write(other, WHOLE) is Status.OK
        target.gate.wait_complete(other)
        target.gate.adopt(other)
        target.gate.wait_all_free()


@PATHS
def test_incoming_transfer_fails_if_a_page_is_written_twice_or_only_in_part(target: Target, path: Path) -> None:
    twice = target.gate.open(32)
    less = target.gate.open(32)
    with Writer(target, path).greet() as writer:
        assert writer.write(twice, PagesReady(0, 1, 0, 16)) is Status.OK
        assert writer.write(twice, PagesReady(0, 3, 0, 32)) is Status.OK
        assert "duplicate pages" in target.gate.wait_failed(twice).what
        assert writer.write(less, PagesReady(0, 3, 0, 32), cut=1) is Status.OK
        assert isinstance(target.gate.wait_failed(less), ProtocolError)
    target.gate.wait_all_free()


@PATHS
def test_peer_write_outside_the_blocks_reserved_for_its_transfer_changes_no_memory(target: Target, path: Path) -> None:
    """One byte beyond, before, between; another grant's; cached tokens'; outside of the pool."""
    before = target.arena.bytes.copy()
    grant = target.gate.open(TOKENS, CACHED)
    other = target.gate.open(16)
    owed = writable(LAYOUT, grant)
    others = writable(LAYOUT, other)
    first = int(owed.offsets[0])
    length = int(owed.lengths[0])
    bad = {
        "beyond": (first, length + 1),
        "before": (first - 1, 2),
        "cached": (int(extents(LAYOUT, grant.blocks, PagesReady(0, 1, 0, 8)).offsets[0]), 8),
        "another's": (int(others.offsets[0]), 16),
    }
    with Writer(target, path).greet() as writer:
        for name, (offset, nbytes) in bad.items():
            status = writer.put(grant, PagesReady(0, 1, 8, 1), np.array([offset]), np.array([nbytes]))
            assert status is Status.OUTSIDE_WINDOW, name
        for offset in (LAYOUT.pool_bytes, LAYOUT.pool_bytes - 4, 2**62):
            status = writer.put(grant, PagesReady(0, 1, 8, 1), np.array([offset]), np.array([8]))
            assert status is Status.OUT_OF_RANGE
        assert np.array_equal(target.arena.bytes, before)
        assert target.gate.state(grant) is GrantState.GRANTED
        assert writer.write(grant, PagesReady(0, 3, 8, 32)) is Status.OK
        target.gate.wait_complete(grant)


@PATHS
def test_write_with_an_unknown_transfer_id_or_wrong_epoch_is_refused_and_changes_no_memory(target: Target, path: Path) -> None:
    before = target.arena.bytes.copy()
    grant = target.gate.open(16)
    with Writer(target, path).greet() as writer:
        for wrong in (replace(grant, grant=GrantId(2**64 - 1)), replace(grant, epoch=Epoch(2**32 - 1))):
            assert writer.write(wrong, WHOLE) is Status.STALE_WINDOW
            writer.note(encode(Fail(wrong.grant, wrong.epoch, CancelledByCallerError("not mine"))))
        assert np.array_equal(target.arena.bytes, before)
        assert writer.write(grant, WHOLE) is Status.OK
        target.gate.wait_complete(grant)
    assert target.gate.failed == {}


@PATHS
def test_sender_cannot_overwrite_pages_after_their_transfer_has_completed(target: Target, path: Path) -> None:
    grant = target.gate.open(16)
    with Writer(target, path).greet() as writer:
        assert writer.write(grant, WHOLE) is Status.OK
        target.gate.wait_complete(grant)
        before = target.arena.bytes.copy()
        writer.arena.bytes[:] = 0xEE
        assert writer.write(grant, WHOLE) is Status.STALE_WINDOW
        assert np.array_equal(target.arena.bytes, before)


@pytest.mark.parametrize("end", ["close", "stall"])
def test_cancelling_a_stalled_write_frees_its_blocks_and_late_bytes_do_not_overwrite_them(target: Target, end: str) -> None:
    """Its grant is taken back; a peer that does not even leave then costs its stream soon. What comes after lands nowhere."""
    grant = target.gate.open(16)
    with Writer(target, Path.TCP).greet() as writer:
        head, nbytes = command(grant, WHOLE)
        writer.sock.sendall(head + b"\xee" * (nbytes // 2))
        pages = extents(LAYOUT, grant.blocks, WHOLE)
        assert eventually(lambda: target.arena.bytes[int(pages.offsets[0])] == 0xEE)
        begun = time.monotonic()
        target.gate.revoke(grant, CancelledByCallerError("given up"))
        if end == "close":
            writer.sock.close()
        target.gate.wait_all_free()
        assert time.monotonic() - begun < 9.0  # a frame that nobody took back may take ten
        if end == "stall":
            target.arena.bytes[:] = 0  # another's by now
            with suppress(OSError):  # ended already
                writer.sock.sendall(b"\xdd" * (nbytes - nbytes // 2))
                writer.sock.shutdown(socket.SHUT_WR)
                while writer.sock.recv(4096):
                    pass
            assert not target.arena.bytes.any()
    assert isinstance(target.gate.failed[grant.grant], CancelledByCallerError)


@pytest.mark.parametrize("stop", ["within a payload", "within a head", "between writes"])
def test_sender_disconnect_fails_only_the_transfers_that_it_had_begun_to_write(target: Target, stop: str) -> None:
    grant = target.gate.open(32)
    untouched = target.gate.open(32)
    with Writer(target, Path.TCP).greet() as writer:
        head, nbytes = command(grant, WHOLE)
        writer.sock.sendall(head + with_digest(bytes(nbytes)))
        target.gate.wait(lambda: bool(target.gate.arrivals))
        rest = command(grant, PagesReady(0, 3, 16, 16))[0] + b"\xee"
        writer.sock.sendall({"within a payload": rest, "within a head": rest[:50], "between writes": b""}[stop])
        writer.sock.close()
        error = target.gate.wait_failed(grant)
    assert error.reason is Reason.PEER_UNAVAILABLE
    assert error.where.peer == str(address("source"))
    assert target.gate.state(untouched) is GrantState.GRANTED


@PATHS
@pytest.mark.parametrize("says_goodbye", [True, False])
def test_fully_received_blocks_stay_usable_after_their_sender_disconnects(target: Target, path: Path, says_goodbye: bool) -> None:
    grant = target.gate.open(16)
    other = target.gate.open(32)
    with Writer(target, path).greet() as writer:
        assert writer.write(grant, WHOLE) is Status.OK
        assert writer.write(other, WHOLE) is Status.OK
        if says_goodbye:
            writer.link.end()
        else:
            writer.sock.shutdown(socket.SHUT_RDWR)
        assert isinstance(target.gate.wait_failed(other), PeerUnavailableError)
        target.gate.wait_complete(grant)
    assert grant.grant not in target.gate.failed
    target.gate.adopt(grant)
    target.gate.wait_all_free()


# Notes


@PATHS
def test_sender_aborting_one_transfer_does_not_fail_its_other_transfers(target: Target, path: Path) -> None:
    grant = target.gate.open(32)
    other = target.gate.open(16)
    with Writer(target, path).greet() as writer:
        assert writer.write(grant, WHOLE) is Status.OK
        writer.note(encode(Fail(grant.grant, grant.epoch, CancelledByCallerError("the client left"))))
        error = target.gate.wait_failed(grant)
        assert (type(error), error.what) == (CancelledByCallerError, "the client left")
        assert writer.write(other, WHOLE) is Status.OK
        target.gate.wait_complete(other)


@PATHS
@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"KVFY03",
        bytes(40),
        encode(Fail(GrantId(1), Epoch(7), CancelledByCallerError("long"))) + b"x",
        encode(Fail(GrantId(1), Epoch(7), CancelledByCallerError("short")))[:-1],
        encode(Refuse(Identity(address("source"), LAYOUT, FINGERPRINT), CancelledByCallerError("no"))),
    ],
    ids=["empty", "short", "zeros", "longer", "cut", "refuse"],
)
def test_invalid_control_message_ends_its_link(target: Target, path: Path, data: bytes, caplog: pytest.LogCaptureFixture) -> None:
    grant = target.gate.open(32)
    with Writer(target, path).greet() as writer, caplog.at_level(logging.WARNING):
        assert writer.write(grant, WHOLE) is Status.OK
        writer.note(data)
        assert isinstance(target.gate.wait_failed(grant), PeerUnavailableError)
        assert eventually(writer.is_cut_off)
    assert "invalid control message peer=" in caplog.text
    works(target, path)


# Ends


@PATHS
def test_closing_the_receiver_disconnects_senders_and_fails_unfinished_transfers(target: Target, path: Path) -> None:
    grant = target.gate.open(32)
    with Writer(target, path).greet() as writer, Writer(target, path) as silent:
        assert writer.write(grant, WHOLE) is Status.OK
        target.receiver.close()
        assert isinstance(target.gate.failed[grant.grant], PeerUnavailableError)
        assert len(target.gate.free) == LAYOUT.blocks
        before = target.arena.bytes.copy()
        assert eventually(writer.is_cut_off)
        with contextlib.suppress(ConnectionResetError):  # The kernel resets a connection that was not accepted yet.
            assert silent.sock.recv(1) == b""
        assert np.array_equal(target.arena.bytes, before)


def test_exception_in_the_page_arrival_callback_is_logged_and_later_writes_complete(
    target: Target, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object) -> None:
        raise RuntimeError("a defect")

    with Writer(target, Path.SHM).greet() as writer:
        with monkeypatch.context() as patch, caplog.at_level(logging.ERROR):
            patch.setattr(target.gate, "arrived", fail)
            assert writer.write(target.gate.open(16), WHOLE) is Status.OK
            assert eventually(lambda: "a defect" in caplog.text)
        grant = target.gate.open(16)
        assert writer.write(grant, WHOLE) is Status.OK
        target.gate.wait_complete(grant)
