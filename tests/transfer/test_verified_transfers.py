"""Hand-offs whose pages are compared with what was sent, on every path."""

# ruff: noqa: F811 - pytest passes the imported fixtures as arguments
from __future__ import annotations

import random
from dataclasses import replace
from functools import partial
from itertools import pairwise

import pytest

from kvferry.clock import ManualClock
from kvferry.config import PathPolicy
from kvferry.errors import ChecksumMismatchError, DeadlineExceededError, Stage, Where
from kvferry.handoff import Grant, PagesReady
from kvferry.layout import CROSS_LAYER, HND
from kvferry.transfer.grants import GrantState, writable
from kvferry.transfer.integrity import checksummer
from kvferry.transfer.protocol.wire import Hello
from kvferry.transfer.send.handoff import Handoff
from kvferry.transfer.transports.reconnecting_link import ReconnectingLink
from kvferry.types import BlockId, Path
from tests.transfer.cut_proxy import CutProxy
from tests.transfer.ferry_rig import LAYOUT, PATIENCE, POLICIES, Rig, Source, Target, send, spans_by_layer
from tests.transfer.path_fixtures import path, rig  # noqa: F401
from tests.transfer.transports.transport_rig import wait_until


def arrived(source: Source, target: Target, grant: Grant) -> Handoff:
    """A hand-off whose pages are all in, and not vouched for yet."""
    handoff = source.engine.open(target.ticket(grant), source.blocks(grant.tokens), PATIENCE)
    send(handoff, spans_by_layer(grant, target.layout.layers))
    wait_until(lambda: handoff.report().bytes == writable(target.layout, grant).bytes)
    return handoff


@pytest.mark.parametrize(
    ("every", "limits"), [(1, ()), (3, ()), (3, ("_MAX_INLINE_BYTES",)), (3, ("_MAX_INLINE_BYTES", "_MAX_AWAITED_BYTES"))]
)
def test_checksummed_transfer_succeeds_when_its_pages_arrive_intact(
    path: Path, rig: Rig, every: int, limits, monkeypatch
) -> None:
    """With other blocks and another order there. Without the ``limits``, checksums are computed on other threads."""
    for limit in limits:
        monkeypatch.setattr(checksummer, limit, 0)
    target = rig.target(replace(LAYOUT, order=HND, block_tokens=5, blocks=60))
    source = rig.source(POLICIES[path])
    for tokens, cached in ((100, 0), (99, 7), (3, 3), (200, 150)):
        grant = target.gate.open(tokens, cached, checksum_every=every)
        handoff = source.engine.open(target.ticket(grant), source.blocks(tokens), PATIENCE)
        if cached < tokens:
            send(handoff, spans_by_layer(grant, LAYOUT.layers))
        handoff.finish().result(PATIENCE)
        target.gate.wait_complete(grant)
        target.gate.adopt(grant)
    target.gate.wait_all_free()


@pytest.mark.parametrize("every", [1, 3])
def test_kv_sent_in_several_partial_handoffs_passes_checksum_verification(path: Path, rig: Rig, every: int) -> None:
    layout = replace(LAYOUT, order=CROSS_LAYER)
    target = rig.target(layout)
    source = rig.source(POLICIES[path], layout)
    size = layout.block_tokens
    grant = target.gate.open(8 * size + 3, size, checksum_every=every)
    blocks = source.blocks(grant.tokens)
    for first, end in pairwise((size, 2 * size, 7 * size, grant.tokens)):
        part = replace(grant, cached_tokens=first, tokens=end, blocks=grant.blocks[: layout.blocks_for(end)])
        handoff = source.engine.open(target.ticket(part), [BlockId(0)] * (first // size) + blocks[first // size :], PATIENCE)
        send(handoff, [PagesReady(0, layout.layers, first, end - first)])
        handoff.finish().result(PATIENCE)
    target.gate.wait_complete(grant)


def test_transfer_completes_although_its_checksum_messages_arrive_duplicated_and_out_of_order(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    notes = []
    send_note = ReconnectingLink.note
    size = LAYOUT.block_tokens
    monkeypatch.setattr(ReconnectingLink, "note", lambda link, data: not notes.append((link, data)))
    target = rig.target()
    source = rig.source(PathPolicy.TCP)
    grant = target.gate.open(10 * size, size, checksum_every=1)
    blocks = source.blocks(grant.tokens)
    for first, end in pairwise((1, 4, 7, 10)):
        part = replace(grant, cached_tokens=first * size, tokens=end * size, blocks=grant.blocks[:end])
        handoff = source.engine.open(target.ticket(part), blocks, PATIENCE)
        handoff.send_all()
        handoff.future.result(PATIENCE)
    for index in (2, 0, 0, 2, 1):
        assert send_note(*notes[index])
    target.gate.wait_complete(grant)


def test_corrupt_byte_fails_the_transfer_with_an_error_naming_the_transport_peer_and_block(path: Path, rig: Rig) -> None:
    target = rig.target()
    source = rig.source(POLICIES[path])
    chance = random.Random(2)
    for _ in range(5):
        grant = target.gate.open(100, 20, checksum_every=1)
        handoff = arrived(source, target, grant)
        assert target.gate.state(grant) is GrantState.GRANTED
        extents = writable(target.layout, grant)
        which = chance.randrange(len(extents.offsets))
        byte = int(extents.offsets[which]) + chance.randrange(int(extents.lengths[which]))
        target.arena.bytes[byte] ^= 1 << chance.randrange(8)
        handoff.finish().result(PATIENCE)  # the sender has done its part
        error = target.gate.wait_failed(grant)
        assert isinstance(error, ChecksumMismatchError)
        assert error.where == Where(Stage.HANDOFF, "source@00000000", path)
        block = byte // LAYOUT.page_bytes % LAYOUT.blocks
        assert f"1 of 6 checked blocks differ from the source, starting at block {block}" in error.why
        assert grant.grant not in target.gate.completed
        target.gate.wait_all_free()


def test_sample_is_neither_sent_nor_awaited_over_tcp(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    notes = []
    monkeypatch.setattr(ReconnectingLink, "note", lambda _, data: not notes.append(data))
    target = rig.target()
    source = rig.source(PathPolicy.TCP)
    grant = target.gate.open(100, checksum_every=2)
    arrived(source, target, grant).finish().result(PATIENCE)
    target.gate.wait_complete(grant)
    assert not notes


def test_writer_that_declares_no_checksums_completes_without_them(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvferry.transfer.transports.shm.Hello", partial(Hello, checksums=False))
    target = rig.target()
    source = rig.source(PathPolicy.SHM)
    grant = target.gate.open(50, checksum_every=1)
    as_it_reads_it = replace(grant, checksum_every=0)
    handoff = source.engine.open(target.ticket(as_it_reads_it), source.blocks(grant.tokens), PATIENCE)
    send(handoff, spans_by_layer(grant, target.layout.layers))
    handoff.finish().result(PATIENCE)
    target.gate.wait_complete(grant)


def test_incoming_transfer_times_out_if_the_senders_checksums_do_not_arrive(path: Path, rig: Rig) -> None:
    clock = ManualClock()
    target = rig.target(clock=clock)
    source = rig.source(POLICIES[path])
    grant = target.gate.open(50, seconds=10.0, checksum_every=1)
    handoff = arrived(source, target, grant)
    clock.advance(9.9)
    target.gate.expire()
    assert target.gate.state(grant) is GrantState.GRANTED
    clock.advance(0.1)
    target.gate.expire()
    assert isinstance(target.gate.wait_failed(grant), DeadlineExceededError)
    target.gate.wait_all_free()
    handoff.finish().result(PATIENCE)  # late, and no harm
    again = target.gate.open(50, checksum_every=1)
    arrived(source, target, again).finish().result(PATIENCE)
    target.gate.wait_complete(again)


def test_checksums_are_sent_again_after_a_connection_breaks(rig: Rig) -> None:
    """All pages are in, so that nothing else would tell either side that something is missing."""
    target = rig.target()
    source = rig.source(PathPolicy.TCP)
    proxy = CutProxy(target.endpoint.tcp)
    through = replace(target, endpoint=replace(target.endpoint, tcp=proxy.address))
    grant = target.gate.open(100, checksum_every=1)
    try:
        handoff = arrived(source, through, grant)
        proxy.hold(0)
        handoff.finish().result(PATIENCE)
        assert target.gate.state(grant) is GrantState.GRANTED
        proxy.cut(0)
        target.gate.wait_complete(grant)
    finally:
        proxy.close()
