"""What holds for a hand-off on every path: the same suite runs over shared memory and over TCP."""

from __future__ import annotations

import logging
import random
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from itertools import pairwise
from pathlib import Path as FilePath
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvferry.clock import ManualClock
from kvferry.config import PathPolicy
from kvferry.errors import (
    CancelledByCallerError,
    ConfigError,
    DeadlineExceededError,
    FingerprintMismatchError,
    InternalError,
    LayoutMismatchError,
    MemoryUnavailableError,
    PeerUnavailableError,
    ProtocolError,
    Stage,
    StaleGrantError,
)
from kvferry.handoff import Grant, HandoffReport, PagesReady
from kvferry.launch.cluster import free_port
from kvferry.layout import CROSS_LAYER, NHD, DType, Layout
from kvferry.transfer.send.handoff import Handoff
from kvferry.transfer.send.session import FRAME_BYTES, MAX_WAITING_FRAMES
from kvferry.transfer.transports.reconnecting_link import RESUME_SECONDS
from kvferry.transfer.transports.tcp import TcpOptions
from kvferry.transfer.verbs.adapters import Adapters
from kvferry.transfer.verbs.address import QueueAddress
from kvferry.transfer.verbs.device import IPAddress, Port
from kvferry.types import BlockId, Epoch, Path
from tests.transfer.cut_proxy import CutProxy
from tests.transfer.devices import ADDRESS, RDMA
from tests.transfer.ferry_rig import (
    CHILD_COMMAND,
    FINGERPRINT,
    LAYOUT,
    PATIENCE,
    POLICIES,
    Rig,
    Source,
    Target,
    digest,
    nothing_left,
    send,
    spans_by_layer,
    ticket_to_json,
)
from tests.transfer.memory import held_bytes
from tests.transfer.transports.transport_rig import wait_until

# A sender that has done nothing for so long has nothing it could do.
SETTLED = 1.0
# What no peer can delay takes less than this, on a busy machine too. Sockets give up a silent peer after 10 s.
PROMPT = 8.0
ROOT = FilePath(__file__).parents[2]
# One token of one layer is 32 KiB: a prompt of some hundred tokens is many frames.
LARGE = Layout(layers=2, tensors=2, heads=32, head_dim=128, dtype=DType.FLOAT32, block_tokens=4, blocks=110)


@pytest.fixture(params=[Path.SHM, *RDMA, Path.TCP], ids=lambda path: path.value)
def path(request: pytest.FixtureRequest) -> Path:
    value: Path = request.param
    return value


@pytest.fixture
def rig(tmp_path: FilePath) -> Iterator[Rig]:
    made = Rig(tmp_path)
    yield made
    made.close()


def hand_over(source: Source, target: Target, grant: Grant, spans: list[PagesReady]) -> None:
    """Send ``spans`` from fresh random blocks and compare every byte of the prompt that was owed."""
    blocks = source.blocks(grant.tokens)
    handoff = source.engine.open(target.ticket(grant), blocks, PATIENCE)
    send(handoff, spans)
    report = handoff.finish().result(PATIENCE)
    sent = source.pages(blocks, grant.tokens)[:, :, grant.cached_tokens :]
    assert np.array_equal(target.pages(grant)[:, :, grant.cached_tokens :], sent)
    assert report.bytes == sent.nbytes
    target.gate.wait_complete(grant)


def send_all(handoff: Handoff, spans: list[PagesReady]) -> HandoffReport:
    send(handoff, spans)
    return handoff.finish().result(PATIENCE)


# Bytes


@st.composite
def hand_offs(draw: st.DrawFn) -> tuple[Layout, Layout, int, int, list[PagesReady]]:
    """Source layout, target layout, tokens, cached tokens, and spans that cover what is owed, in a random order."""
    base = Layout(
        layers=draw(st.integers(1, 4)),
        tensors=draw(st.integers(1, 2)),
        heads=draw(st.integers(1, 3)),
        head_dim=draw(st.sampled_from([1, 8, 64])),
        dtype=draw(st.sampled_from(DType)),
        block_tokens=1,
    )
    source = replace(base, block_tokens=draw(st.integers(1, 40)), blocks=draw(st.integers(1, 12)))
    target = replace(base, block_tokens=draw(st.integers(1, 40)), blocks=draw(st.integers(1, 12)))
    most = min(source.blocks * source.block_tokens, target.blocks * target.block_tokens)
    tokens = draw(st.integers(1, most))
    cached = draw(st.integers(0, tokens - 1))
    cuts = sorted(draw(st.sets(st.integers(cached + 1, tokens), max_size=3)) | {cached, tokens})
    step = draw(st.integers(1, base.layers))
    spans = [
        PagesReady(layer, min(step, base.layers - layer), first, end - first)
        for first, end in pairwise(cuts)
        for layer in range(0, base.layers, step)
    ]
    return source, target, tokens, cached, draw(st.permutations(spans))


@given(example=hand_offs(), path=st.sampled_from([Path.SHM, *RDMA, Path.TCP]))
@settings(max_examples=60)
def test_handoff_writes_every_kv_byte_to_its_destination_and_changes_no_other_memory(
    example: tuple[Layout, Layout, int, int, list[PagesReady]], path: Path
) -> None:
    source_layout, target_layout, tokens, cached, spans = example
    with tempfile.TemporaryDirectory() as directory:
        rig = Rig(FilePath(directory))
        try:
            target = rig.target(target_layout)
            source = rig.source(POLICIES[path], source_layout)
            before = target.arena.bytes.copy()
            grant = target.gate.open(tokens, cached)
            hand_over(source, target, grant, spans)
            # Put back what may change; the rest must be as it was.
            after = target.arena.bytes.copy()
            for layer in range(target_layout.layers):
                for tensor in range(target_layout.tensors):
                    for token in range(cached, tokens):
                        index, within = divmod(token, target_layout.block_tokens)
                        start = target_layout.page_offset(layer, tensor, grant.blocks[index]) + within * target_layout.token_bytes
                        after[start : start + target_layout.token_bytes] = before[start : start + target_layout.token_bytes]
            assert np.array_equal(before, after)
        finally:
            rig.close()


@pytest.mark.parametrize("orders", [(CROSS_LAYER, CROSS_LAYER), (CROSS_LAYER, NHD), (NHD, CROSS_LAYER)])
def test_handoff_can_be_sent_in_chunks_with_placeholder_ids_for_the_blocks_already_sent(
    rig: Rig, path: Path, orders: tuple[Any, Any]
) -> None:
    target = rig.target(replace(LARGE, order=orders[1]))
    source = rig.source(POLICIES[path], replace(LARGE, order=orders[0]))
    grant = target.gate.open(203)
    blocks = source.blocks(grant.tokens)
    for first, end in pairwise((0, 8, 160, 203)):
        table = [0] * (first // 4) + list(grant.blocks[first // 4 : -(-end // 4)])
        ticket = target.ticket(replace(grant, cached_tokens=first, tokens=end, blocks=tuple(table)))
        handoff = source.engine.open(ticket, [0] * (first // 4) + blocks[first // 4 :], PATIENCE)
        send_all(handoff, [PagesReady(0, LARGE.layers, first, end - first)])
    target.gate.wait_complete(grant)
    assert np.array_equal(target.pages(grant), source.pages(blocks, grant.tokens))


@pytest.mark.parametrize("table", [(-1, -1, -1, 1), (999, 999, 999, 1), (0, 999, 0, 1), (0, 0, 0, 999)])
def test_out_of_range_destination_block_is_refused_even_in_a_padded_block_table(rig: Rig, table: tuple[Any, ...]) -> None:
    target = rig.target()
    source = rig.source(POLICIES[Path.SHM])
    grant = target.gate.open(4 * LAYOUT.block_tokens, 3 * LAYOUT.block_tokens)
    with pytest.raises(ProtocolError, match="outside its pool"):
        source.engine.open(target.ticket(replace(grant, blocks=table)), source.blocks(grant.tokens), PATIENCE)


def test_try_open_starts_a_handoff_only_if_the_peer_is_already_connected(rig: Rig, path: Path) -> None:
    target = rig.target()
    source = rig.source(POLICIES[path])
    first = target.gate.open(40)
    second = target.gate.open(40)
    blocks = source.blocks(40)
    table = np.array(blocks, np.int64)
    assert source.engine.try_open(target.ticket(first), table, PATIENCE) is None
    hand_over(source, target, first, spans_by_layer(first, LAYOUT.layers))
    with pytest.raises(InternalError, match="outside the pool"):
        source.engine.try_open(target.ticket(second), -1 - table, PATIENCE)
    handoff = source.engine.try_open(target.ticket(second), table, PATIENCE)
    assert handoff is not None
    send_all(handoff, [PagesReady(0, LAYOUT.layers, 0, 40)])
    assert np.array_equal(target.pages(second), source.pages(blocks, 40))
    source.engine.close()
    assert source.engine.try_open(target.ticket(second), table, PATIENCE) is None


@pytest.mark.parametrize(("from_tokens", "to_tokens"), [(16, 32), (32, 16), (16, 16), (5, 7)])
def test_handoff_works_between_different_block_sizes(rig: Rig, path: Path, from_tokens: int, to_tokens: int) -> None:
    target = rig.target(replace(LAYOUT, block_tokens=to_tokens))
    source = rig.source(POLICIES[path], replace(LAYOUT, block_tokens=from_tokens))
    for tokens in (1, 15, 16, 17, 31, 32, 33, 100):
        grant = target.gate.open(tokens)
        hand_over(source, target, grant, spans_by_layer(grant, LAYOUT.layers))
        target.gate.adopt(grant)
    target.gate.wait_all_free()


def test_many_hand_offs_share_one_connection(rig: Rig, path: Path) -> None:
    target = rig.target(replace(LAYOUT, blocks=400))
    source = rig.source(POLICIES[path], replace(LAYOUT, blocks=400))
    threads_before = threading.active_count()
    chooser = random.Random(3)
    sizes = [chooser.randint(1, 120) for _ in range(40)]
    plans = []
    for tokens in sizes:
        grant = target.gate.open(tokens, cached=chooser.randint(0, tokens - 1))
        plans.append((grant, source.blocks(tokens)))

    def one(plan: tuple[Grant, list[BlockId]]) -> None:
        grant, blocks = plan
        handoff = source.engine.open(target.ticket(grant), blocks, PATIENCE)
        send(handoff, spans_by_layer(grant, LAYOUT.layers))
        report = handoff.finish().result(PATIENCE)
        assert report.path is path

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(one, plans))
        # One thread of one link and one of each endpoint, beside those of the pool.
        assert threading.active_count() <= threads_before + 8 + 3
    for grant, blocks in plans:
        sent = source.pages(blocks, grant.tokens)[:, :, grant.cached_tokens :]
        assert np.array_equal(target.pages(grant)[:, :, grant.cached_tokens :], sent)


def test_a_small_hand_off_does_not_wait_for_a_large_one(rig: Rig, path: Path) -> None:
    # One stream, so that frames arrive as they were sent.
    target = rig.child_target(LARGE)
    source = rig.source(POLICIES[path], LARGE, tcp=TcpOptions(streams=1))
    large = target.ticket(400)
    small = target.ticket(1)
    both = [source.engine.open(ticket, source.blocks(ticket.grant.tokens), PATIENCE) for ticket in (large, small)]
    target.stop()
    send(both[0], [PagesReady(layer, 1, token, 16) for token in range(0, 400, 16) for layer in (1, 0)])
    send(both[1], [PagesReady(0, 2, 0, 1)])
    target.go_on()
    for handoff in both:
        handoff.finish().result(PATIENCE)
    assert [target.wait(ticket) for ticket in (large, small)] == ["complete"] * 2
    order = target.order()
    # Before the small one comes at most what was sent when it was announced, 16 MiB of 512 KiB frames, and one turn. An RDMA
    # device does not stand still with its process, so that more was sent.
    most = 34 if path is not Path.RDMA else 48
    assert order.index(small.grant.grant) <= most < order.count(large.grant.grant)


def test_handoff_report_has_the_source_target_transport_byte_count_and_duration(rig: Rig, path: Path) -> None:
    target = rig.target()
    source = rig.source(POLICIES[path])
    grant = target.gate.open(40, cached=16)
    handoff = source.engine.open(target.ticket(grant), source.blocks(40), PATIENCE)
    send(handoff, spans_by_layer(grant, LAYOUT.layers))
    report = handoff.finish().result(PATIENCE)
    assert (report.request, report.target, report.path, report.tokens) == (grant.request, target.address, path, 40)
    assert report.source.node == "source"
    assert report.bytes == 3 * 2 * 24 * LAYOUT.token_bytes
    assert report.pages == 3 * 2 * 2
    assert 0 < report.transfer_seconds < PATIENCE
    assert 0 < report.tail_seconds < PATIENCE


def test_hand_off_with_nothing_to_transfer_is_complete_at_once(rig: Rig, path: Path) -> None:
    target = rig.target()
    source = rig.source(POLICIES[path])
    grant = target.gate.open(32, cached=32)
    assert target.gate.completed == [grant.grant]
    report = source.engine.open(target.ticket(grant), source.blocks(32), PATIENCE).finish().result(PATIENCE)
    assert (report.bytes, report.pages, report.transfer_seconds, report.path) == (0, 0, 0.0, path)
    assert target.gate.arrivals == []
    target.gate.adopt(grant)


# Bounds


def test_handoff_with_a_full_send_queue_refuses_more_pages_until_the_peer_catches_up(rig: Rig, path: Path) -> None:
    layout = replace(LAYOUT, blocks=100)
    target = rig.child_target(layout)
    source = rig.source(POLICIES[path], layout)
    ticket = target.ticket(1500)
    blocks = source.blocks(1500)
    handoff = source.engine.open(ticket, blocks, PATIENCE)
    target.stop()
    # From the last token to the first, so that no two frames join.
    spans = [PagesReady(0, 3, token, 1) for token in reversed(range(1500))]
    taken = 0
    # A slow sender makes room once more while its window fills; the peer that stands still ends that.
    more = True
    while more:
        if handoff.ready(spans[taken]):
            taken += 1
        else:
            more = handoff.wait_for_room(SETTLED)
    assert MAX_WAITING_FRAMES <= taken < 2 * MAX_WAITING_FRAMES
    target.go_on()
    assert handoff.wait_for_room(PATIENCE)
    send(handoff, spans[taken:])
    handoff.finish().result(PATIENCE)
    assert target.wait(ticket) == "complete"
    assert target.digest(ticket) == digest(source.pages(blocks, 1500))


def test_large_page_range_is_split_into_frames_within_the_size_limit(
    rig: Rig, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvferry.transfer.send.frame_size.MAX_SCALE", 1)
    target = rig.target(LARGE)
    source = rig.source(POLICIES[path], LARGE)
    grant = target.gate.open(150)
    hand_over(source, target, grant, [PagesReady(0, 2, 0, 150)])
    most = max(span.layers * span.tokens * 2 * LARGE.token_bytes for _, span in target.gate.arrivals)
    assert FRAME_BYTES // 2 < most <= FRAME_BYTES


# Ends


def test_finishing_a_handoff_before_all_its_pages_are_marked_ready_fails_both_sides(rig: Rig, path: Path) -> None:
    target = rig.target()
    source = rig.source(POLICIES[path])
    grant = target.gate.open(20)
    handoff = source.engine.open(target.ticket(grant), source.blocks(20), PATIENCE)
    send(handoff, spans_by_layer(grant, 2))
    with pytest.raises(ProtocolError, match="never announced"):
        handoff.finish().result(PATIENCE)
    target.gate.wait_all_free()
    assert isinstance(target.gate.failed[grant.grant], ProtocolError)


@pytest.mark.parametrize(
    "span",
    [PagesReady(0, 1, 0, 1), PagesReady(2, 2, 8, 1), PagesReady(0, 1, 19, 2), PagesReady(0, 0, 8, 1), PagesReady(0, 1, 8, 0)],
    ids=["cached", "layer", "token", "no layer", "no token"],
)
def test_sending_pages_that_the_receiver_did_not_request_raises_and_the_transfer_still_completes(
    rig: Rig, path: Path, span: PagesReady
) -> None:
    target = rig.target()
    source = rig.source(POLICIES[path])
    grant = target.gate.open(20, cached=8)
    blocks = source.blocks(20)
    handoff = source.engine.open(target.ticket(grant), blocks, PATIENCE)
    with pytest.raises(ProtocolError):
        handoff.ready(span)
    send(handoff, spans_by_layer(grant, LAYOUT.layers))
    with pytest.raises(ProtocolError, match="duplicate pages"):
        handoff.ready(PagesReady(0, 1, 8, 1))
    handoff.finish().result(PATIENCE)
    with pytest.raises(ProtocolError, match="cannot announce more pages"):
        handoff.ready(PagesReady(0, 1, 8, 1))


def test_abort_notifies_the_peer_and_keeps_the_connection_open(rig: Rig, path: Path) -> None:
    target = rig.target()
    source = rig.source(POLICIES[path])
    grant = target.gate.open(20)
    other = target.gate.open(20)
    handoff = source.engine.open(target.ticket(grant), source.blocks(20), PATIENCE)
    assert handoff.ready(PagesReady(0, 1, 0, 20))
    why = CancelledByCallerError("the client left")
    handoff.abort(why).exception(PATIENCE)
    assert handoff.finish().exception(0) is why
    with pytest.raises(CancelledByCallerError):
        handoff.ready(PagesReady(1, 1, 0, 20))
    target.gate.wait(lambda: grant.grant in target.gate.failed)
    assert isinstance(target.gate.failed[grant.grant], CancelledByCallerError)
    assert target.gate.failed[grant.grant].what == "the client left"
    hand_over(source, target, other, spans_by_layer(other, LAYOUT.layers))
    target.gate.adopt(other)
    target.gate.wait_all_free()


def test_abort_completes_only_once_the_pages_are_no_longer_read(rig: Rig, path: Path) -> None:
    """A peer that stands still delays nothing, and what it copies later does not count."""
    target = rig.child_target()
    source = rig.source(POLICIES[path])
    ticket = target.ticket(16)
    blocks = source.blocks(16)
    handoff = source.engine.open(ticket, blocks, PATIENCE)
    target.stop()
    send(handoff, [PagesReady(0, LAYOUT.layers, 0, 16)])  # all that is owed, in one write
    expected = digest(source.pages(blocks, 16))
    begun = time.monotonic()
    handoff.abort(CancelledByCallerError("given up")).exception(PATIENCE)
    assert time.monotonic() - begun < PROMPT
    source.arena.bytes[:] = 0  # the blocks are reused at once
    target.go_on()
    if target.wait(ticket) == "complete":  # TCP: the bytes had left before
        assert path is Path.TCP
        assert target.digest(ticket) == expected
    else:
        assert target.free()


def test_handoff_aborted_in_flight_either_arrives_intact_or_fails_at_the_receiver(
    rig: Rig, path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "kvferry.transfer.send.link")
    clock = ManualClock()
    target = rig.target(LARGE, clock=clock)
    source = rig.source(POLICIES[path], LARGE)
    pristine = source.arena.bytes.copy()
    for delay in (0.0, 0.001, 0.002, 0.005, 0.01, 0.02):
        caplog.clear()
        grant = target.gate.open(400)
        blocks = source.blocks(400)
        handoff = source.engine.open(target.ticket(grant), blocks, PATIENCE)
        send(handoff, [PagesReady(0, 2, 0, 400)])
        expected = source.pages(blocks, 400)
        handoff.finish()
        threading.Event().wait(delay)
        handoff.abort(CancelledByCallerError("given up")).exception(PATIENCE)
        source.arena.bytes[:] = 0
        # A busy machine may lose every connection at this moment. Then nobody tells the target, and the grant's deadline ends it.
        wait_until(lambda: target.gate.is_over(grant) or "link ended" in caplog.text)  # noqa: B023
        if not target.gate.is_over(grant):
            clock.advance(60)
            target.gate.expire()
        if grant.grant in target.gate.completed:
            assert np.array_equal(target.pages(grant), expected)
            target.gate.adopt(grant)
        target.gate.wait_all_free()
        # What is free is not written any more.
        target.arena.bytes[:] = 7
        threading.Event().wait(0.02)
        assert (target.arena.bytes == 7).all()
        source.arena.bytes[:] = pristine


def test_a_hand_off_ends_at_its_deadline(rig: Rig, path: Path) -> None:
    clock = ManualClock()
    target = rig.target()
    source = rig.source(POLICIES[path], clock=clock)
    ticket = target.ticket(target.gate.open(20))
    grant = target.gate.open(20)
    source.engine.open(ticket, source.blocks(20), PATIENCE).abort(CancelledByCallerError("the link is up")).exception(PATIENCE)
    handoff = source.engine.open(target.ticket(grant), source.blocks(20), 0.2)
    clock.advance(0.2)
    error = handoff.future.exception(PATIENCE)
    assert isinstance(error, DeadlineExceededError)
    assert (error.where.stage, error.where.peer, error.where.path) == (Stage.HANDOFF, str(target.address), path)
    target.gate.wait_all_free()
    assert isinstance(target.gate.failed[grant.grant], DeadlineExceededError)


def test_frozen_peer_does_not_hold_a_hand_off_past_its_deadline(rig: Rig, path: Path) -> None:
    clock = ManualClock()
    target = rig.child_target(LARGE)
    source = rig.source(POLICIES[path], LARGE, clock=clock)
    ticket = target.ticket(150)
    later = target.ticket(150)
    source.engine.open(ticket, source.blocks(150), PATIENCE).abort(CancelledByCallerError("the link is up")).exception(PATIENCE)
    ticket = target.ticket(100)
    target.stop()
    handoff = source.engine.open(ticket, source.blocks(100), 0.3)
    send(handoff, spans_by_layer(ticket.grant, LARGE.layers)[1:])
    clock.advance(0.3)
    error = handoff.future.exception(PATIENCE)
    assert isinstance(error, DeadlineExceededError)
    assert (error.where.stage, error.where.peer, error.where.path) == (Stage.HANDOFF, str(ticket.target), path)
    assert "frames were in flight" in error.why
    assert "stalled" in error.hint
    target.go_on()
    assert target.wait(ticket) == "DeadlineExceededError"
    # The link was spared.
    blocks = source.blocks(150)
    handoff = source.engine.open(later, blocks, PATIENCE)
    send(handoff, spans_by_layer(later.grant, LARGE.layers))
    handoff.finish().result(PATIENCE)
    assert target.wait(later) == "complete"
    assert target.digest(later) == digest(source.pages(blocks, 150))


# Grants


def test_handoff_cancelled_midway_by_the_receiver_has_its_remaining_pages_refused(rig: Rig, path: Path) -> None:
    target = rig.target()
    source = rig.source(POLICIES[path])
    grant = target.gate.open(20)
    handoff = source.engine.open(target.ticket(grant), source.blocks(20), PATIENCE)
    spans = spans_by_layer(grant, LAYOUT.layers)
    send(handoff, spans[:1])
    target.gate.wait(lambda: bool(target.gate.arrivals))
    target.gate.revoke(grant, CancelledByCallerError("the client left"))
    with pytest.raises(StaleGrantError) as caught:
        send_all(handoff, spans[1:])
    assert (caught.value.where.stage, caught.value.where.path) == (Stage.HANDOFF, path)
    target.gate.wait_all_free()
    assert target.gate.completed == []


def test_transfer_cancelled_by_the_receiver_never_writes_to_blocks_after_they_are_freed(rig: Rig, path: Path) -> None:
    target = rig.target(LARGE)
    for delay in (0.0, 0.001, 0.002, 0.004, 0.008, 0.016):
        source = rig.source(POLICIES[path], LARGE)  # a link is mended after this, and lost where the machine stands still
        grant = target.gate.open(400)
        handoff = source.engine.open(target.ticket(grant), source.blocks(400), PATIENCE)
        send(handoff, [PagesReady(1, 1, 0, 400), PagesReady(0, 1, 0, 399)])  # one token is never announced
        threading.Event().wait(delay)
        target.gate.revoke(grant, CancelledByCallerError("the client left"))
        target.gate.wait_all_free()
        target.arena.bytes[:] = 7
        error = handoff.finish().exception(PATIENCE)
        assert isinstance(error, (StaleGrantError, ProtocolError))  # refused, or all of it had arrived before
        assert (target.arena.bytes == 7).all()


def test_receiver_rejects_writes_after_its_block_reservation_has_expired(rig: Rig, path: Path) -> None:
    clock = ManualClock()
    target = rig.target(clock=clock)
    source = rig.source(POLICIES[path])
    before = target.arena.bytes.copy()
    grant = target.gate.open(20, seconds=5)
    handoff = source.engine.open(target.ticket(grant), source.blocks(20), PATIENCE)
    clock.advance(5)
    target.gate.expire()
    with pytest.raises(StaleGrantError, match="deadline"):
        send_all(handoff, spans_by_layer(grant, LAYOUT.layers))
    assert np.array_equal(target.arena.bytes, before)
    target.gate.wait_all_free()


def test_receiver_fails_a_transfer_whose_data_arrives_after_the_deadline(rig: Rig, path: Path) -> None:
    """Here nobody swept the grant in time: its window was open, and its arrival comes too late."""
    clock = ManualClock()
    target = rig.target(clock=clock)
    source = rig.source(POLICIES[path])
    grant = target.gate.open(16, seconds=5)
    handoff = source.engine.open(target.ticket(grant), source.blocks(16), PATIENCE)
    clock.advance(5)
    send(handoff, [PagesReady(0, LAYOUT.layers, 0, 16)])
    assert isinstance(target.gate.wait_failed(grant), DeadlineExceededError)
    target.gate.wait_all_free()
    assert target.gate.completed == []


def test_transfer_with_a_stale_or_unknown_write_permission_fails_and_changes_no_memory(rig: Rig, path: Path) -> None:
    target = rig.target()
    source = rig.source(POLICIES[path])
    before = target.arena.bytes.copy()
    grant = target.gate.open(20)
    for wrong in (replace(grant, epoch=Epoch(6)), replace(grant, grant=type(grant.grant)(77))):
        handoff = source.engine.open(target.ticket(wrong), source.blocks(20), PATIENCE)
        with pytest.raises(StaleGrantError):
            send_all(handoff, spans_by_layer(wrong, LAYOUT.layers))
    assert np.array_equal(target.arena.bytes, before)
    hand_over(source, target, grant, spans_by_layer(grant, LAYOUT.layers))


# Who is on the other side


@pytest.mark.parametrize(
    "change",
    [{"layers": 4}, {"tensors": 1}, {"heads": 3}, {"head_dim": 8}, {"dtype": DType.BFLOAT16}],
    ids=lambda c: next(iter(c)),
)
def test_layouts_that_do_not_match_are_refused_at_connect_on_both_sides(
    rig: Rig, path: Path, change: dict[str, int | DType], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    other = replace(LAYOUT, **change)  # type: ignore[arg-type]
    target = rig.target()
    source = rig.source(POLICIES[path], other)
    grant = target.gate.open(20)
    with pytest.raises(LayoutMismatchError) as caught:
        source.engine.open(target.ticket(grant), source.blocks(20), PATIENCE)
    name = next(iter(change))
    ours, theirs = (getattr(side, "value", side) for side in (getattr(other, name), getattr(LAYOUT, name)))
    assert caught.value.why == f"{name}: {ours} here, {theirs} there"
    assert (caught.value.where.stage, caught.value.where.peer) == (Stage.CONNECT, str(target.address))
    rig.close()  # the receiving side has said all it will
    assert f"{name}: {theirs} here, {ours} there" in caplog.text
    assert target.gate.arrivals == []


def test_fingerprints_that_do_not_match_are_refused_at_connect_on_both_sides(
    rig: Rig, path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    target = rig.target()
    source = rig.source(POLICIES[path], fingerprint=replace(FINGERPRINT, revision="2"))
    grant = target.gate.open(20)
    with pytest.raises(FingerprintMismatchError) as caught:
        source.engine.open(target.ticket(grant), source.blocks(20), PATIENCE)
    assert caught.value.why == "revision: 2 here, 1 there"
    rig.close()
    assert "revision: 1 here, 2 there" in caplog.text


def test_restarted_peer_refuses_a_ticket_of_its_previous_incarnation(rig: Rig, path: Path) -> None:
    first = rig.target(port=free_port(ADDRESS, 0))
    source = rig.source(POLICIES[path])
    grant = first.gate.open(20)
    handoff = source.engine.open(first.ticket(grant), source.blocks(20), PATIENCE)
    assert handoff.ready(PagesReady(0, 1, 0, 20))
    first.gate.wait(lambda: bool(first.gate.arrivals))
    first.receiver.close()
    first.gate.wait_all_free()
    with pytest.raises(PeerUnavailableError) as caught:
        handoff.future.result(PATIENCE)
    assert (caught.value.where.stage, caught.value.where.peer, caught.value.where.path) == (
        Stage.HANDOFF, str(first.address), path,
    )  # fmt: skip
    second = rig.target(life=2, port=int(first.endpoint.tcp.rpartition(":")[2]))
    with pytest.raises(PeerUnavailableError, match="restarted") as caught:
        source.engine.open(first.ticket(grant), source.blocks(20), PATIENCE)
    assert caught.value.where.stage is Stage.CONNECT
    fresh = second.gate.open(20)
    hand_over(source, second, fresh, spans_by_layer(fresh, LAYOUT.layers))


def test_error_for_an_unreachable_peer_includes_its_address(rig: Rig, path: Path) -> None:
    target = rig.target()
    source = rig.source(POLICIES[path])
    grant = target.gate.open(20)
    target.receiver.close()
    with pytest.raises(PeerUnavailableError) as caught:
        source.engine.open(target.ticket(grant), source.blocks(20), PATIENCE)
    assert (caught.value.where.stage, caught.value.where.path) == (Stage.CONNECT, path)
    assert (target.endpoint.unix if path is Path.SHM else target.endpoint.tcp) in str(caught.value)


def test_a_sender_killed_during_its_writes_frees_their_blocks(rig: Rig, path: Path) -> None:
    target = rig.target(LARGE)
    grant = target.gate.open(400)
    command = [*CHILD_COMMAND, "sender"]
    command += [ticket_to_json(target.ticket(grant)), POLICIES[path].paths[0].value, LARGE.to_json()]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL) as child:
        target.gate.wait(lambda: bool(target.gate.arrivals))
        child.send_signal(signal.SIGKILL)
        child.wait()
    target.gate.wait_all_free()
    assert isinstance(target.gate.failed[grant.grant], PeerUnavailableError)
    target.arena.bytes[:] = 7
    threading.Event().wait(0.05)
    assert (target.arena.bytes == 7).all()


def test_a_receiver_killed_during_a_write_fails_the_hand_off(rig: Rig, path: Path) -> None:
    target = rig.child_target()
    source = rig.source(POLICIES[path])
    ticket = target.ticket(LAYOUT.block_tokens * 3)
    handoff = source.engine.open(ticket, source.blocks(ticket.grant.tokens), PATIENCE)
    target.stop()
    send(handoff, spans_by_layer(ticket.grant, LAYOUT.layers))
    target.kill()
    begun = time.monotonic()
    with pytest.raises(PeerUnavailableError) as caught:
        handoff.finish().result(PATIENCE)
    assert time.monotonic() - begun < RESUME_SECONDS + PROMPT
    assert (caught.value.where.stage, caught.value.where.peer, caught.value.where.path) == (
        Stage.HANDOFF, str(ticket.target), path,
    )  # fmt: skip
    with pytest.raises(PeerUnavailableError):
        source.engine.open(ticket, source.blocks(ticket.grant.tokens), PATIENCE)


# Streams


@pytest.fixture
def proxied(rig: Rig) -> Iterator[tuple[Target, Target, CutProxy]]:
    """A target, the same one as it is reached through a proxy, and the proxy."""
    target = rig.target(LARGE)
    proxy = CutProxy(target.endpoint.tcp)
    yield target, replace(target, endpoint=replace(target.endpoint, tcp=proxy.address)), proxy
    proxy.close()


@pytest.mark.parametrize("stream", [0, 1])
def test_one_of_two_streams_that_breaks_does_not_break_the_hand_off(
    rig: Rig, proxied: tuple[Target, Target, CutProxy], stream: int
) -> None:
    target, through, proxy = proxied
    source = rig.source(PathPolicy.TCP, LARGE)
    grant = target.gate.open(400)
    blocks = source.blocks(400)
    handoff = source.engine.open(through.ticket(grant), blocks, PATIENCE)
    send(handoff, [PagesReady(1, 1, 0, 400)])
    target.gate.wait(lambda: bool(target.gate.arrivals))
    proxy.cut(stream)
    send(handoff, [PagesReady(0, 1, 0, 400)])
    report = handoff.finish().result(PATIENCE)
    assert report.bytes == 400 * 2 * 2 * LARGE.token_bytes
    target.gate.wait_complete(grant)
    assert np.array_equal(target.pages(grant), source.pages(blocks, 400))
    target.gate.adopt(grant)
    links = dict(source.engine._links)

    def another_carries() -> bool:
        grant = target.gate.open(400)
        hand_over(source, through, grant, spans_by_layer(grant, LARGE.layers))
        target.gate.adopt(grant)
        return any(nbytes > 1 << 20 for nbytes in proxy.forwarded[2:])

    wait_until(another_carries)
    assert source.engine._links == links, "the stream was made anew, not the link"


def test_handoff_completes_after_all_its_tcp_streams_break_and_reconnect(
    rig: Rig, proxied: tuple[Target, Target, CutProxy]
) -> None:
    target, through, proxy = proxied
    source = rig.source(PathPolicy.TCP, LARGE)
    for _ in range(3):  # on a machine that stalls, a moment may be longer than both ends wait
        grant = target.gate.open(400)
        blocks = source.blocks(400)
        try:
            handoff = source.engine.open(through.ticket(grant), blocks, PATIENCE)
            send(handoff, [PagesReady(1, 1, 0, 400)])
            target.gate.wait(lambda: bool(target.gate.arrivals))
            proxy.cut(-1)
            proxy.cut(-2)
            send(handoff, [PagesReady(0, 1, 0, 400)])
            handoff.finish().result(PATIENCE)
            break
        except PeerUnavailableError:
            target.gate.wait_all_free()
            target.gate.arrivals.clear()
    else:
        pytest.fail("the hand-off has failed three times")
    target.gate.wait_complete(grant)
    assert np.array_equal(target.pages(grant), source.pages(blocks, 400))


def test_peer_that_cannot_be_reconnected_is_soon_reported_as_lost(rig: Rig, proxied: tuple[Target, Target, CutProxy]) -> None:
    target, through, proxy = proxied
    source = rig.source(PathPolicy.TCP, LARGE)
    grant = target.gate.open(400)
    handoff = source.engine.open(through.ticket(grant), source.blocks(400), PATIENCE)
    send(handoff, [PagesReady(1, 1, 0, 400)])
    # Of a writer that never wrote the target cannot know which grant it came for; that one would run to its deadline.
    wait_until(lambda: sum(proxy.forwarded) > 1 << 20)
    proxy.accepting = False
    begun = time.monotonic()
    proxy.cut(0)
    proxy.cut(1)
    error = handoff.future.exception(PATIENCE)
    assert time.monotonic() - begun < RESUME_SECONDS + PROMPT
    assert isinstance(error, PeerUnavailableError)
    assert (error.where.stage, error.where.peer, error.where.path) == (Stage.HANDOFF, str(target.address), Path.TCP)
    target.gate.wait_all_free()
    assert isinstance(target.gate.failed[grant.grant], PeerUnavailableError)


@pytest.mark.parametrize("streams", [1, 2, 5])
def test_any_number_of_streams_carries_a_hand_off(rig: Rig, proxied: tuple[Target, Target, CutProxy], streams: int) -> None:
    target, through, proxy = proxied
    source = rig.source(PathPolicy.TCP, LARGE, tcp=TcpOptions(streams=streams, sources=("127.0.0.1", "127.0.0.2")))
    grant = target.gate.open(400)
    hand_over(source, through, grant, spans_by_layer(grant, LARGE.layers))
    assert len(proxy.forwarded) == streams
    assert proxy.sources == ["127.0.0.1", "127.0.0.2", "127.0.0.1", "127.0.0.2", "127.0.0.1"][:streams]


def test_connect_error_names_a_source_address_that_is_not_local(rig: Rig) -> None:
    target = rig.target()
    source = rig.source(PathPolicy.TCP, tcp=TcpOptions(sources=("192.0.2.1",)))
    grant = target.gate.open(20)
    with pytest.raises(PeerUnavailableError, match=r"from 192\.0\.2\.1"):
        source.engine.open(target.ticket(grant), source.blocks(20), PATIENCE)


def test_additional_tcp_connections_to_a_hostname_reuse_the_ip_address_that_worked_for_the_first(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = rig.target()
    source = rig.source(PathPolicy.TCP, tcp=TcpOptions(streams=3))
    asked = list[str]()
    resolve = socket.getaddrinfo

    def resolved(host: str, port: int, **options: Any) -> Any:
        asked.append(host)
        places = ["127.0.0.77", ADDRESS] if host == "peer" else [host]  # nobody listens at the first
        return [found for place in places for found in resolve(place, port, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", resolved)
    named = replace(target, endpoint=replace(target.endpoint, tcp=target.endpoint.tcp.replace(ADDRESS, "peer")))
    grant = target.gate.open(20)
    hand_over(source, named, grant, spans_by_layer(grant, LAYOUT.layers))
    assert asked == ["peer", ADDRESS, ADDRESS]


# Memory


def test_same_host_transfer_from_unshared_memory_succeeds_and_reports_using_process_vm_readv(rig: Rig) -> None:
    target = rig.target()
    source = rig.source(PathPolicy.SHM, private=True)
    grant = target.gate.open(40)
    blocks = source.blocks(40)
    handoff = source.engine.open(target.ticket(grant), blocks, PATIENCE)
    send(handoff, spans_by_layer(grant, LAYOUT.layers))
    assert "process_vm_readv" in handoff.finish().result(PATIENCE).detail
    target.gate.wait_complete(grant)
    assert np.array_equal(target.pages(grant), source.pages(blocks, 40))


def test_the_link_that_was_idle_longest_makes_room_for_another_peer(
    rig: Rig, tmp_path: FilePath, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvferry.transfer.engine._MAX_LINKS", 2)
    folders = [tmp_path / str(number) for number in range(3)]
    targets = []
    for life, folder in enumerate(folders, 1):
        folder.mkdir()
        targets.append(Rig(folder).target(life=life))
    source = rig.source(PathPolicy.TCP)
    for target in (*targets, *targets):
        hand_over(source, target, target.gate.open(20), [PagesReady(0, LAYOUT.layers, 0, 20)])
        assert len(source.engine._links) <= 2
    for target in targets:
        target.close()


# Which path


def test_auto_path_uses_shared_memory_on_one_machine_and_tcp_between_machines(rig: Rig) -> None:
    target = rig.target()
    source = rig.source(PathPolicy.AUTO)
    near = target.gate.open(20)
    assert source.engine.open(target.ticket(near), source.blocks(20), PATIENCE).path is Path.SHM
    other = rig.source(PathPolicy.AUTO)
    far = replace(target, endpoint=replace(target.endpoint, host="machine-2"))
    assert other.engine.open(far.ticket(near), other.blocks(20), PATIENCE).path is Path.TCP
    with pytest.raises(ConfigError, match="another machine"):
        rig.source(PathPolicy.SHM).engine.open(far.ticket(near), source.blocks(20), PATIENCE)


@pytest.mark.parametrize(("policy", "path"), [("prefer=tcp", Path.TCP), ("allow=tcp", Path.TCP), ("allow=shm,tcp", Path.SHM)])
def test_handoff_uses_the_transport_that_the_path_policy_selects(rig: Rig, policy: str, path: Path) -> None:
    target = rig.target()
    source = rig.source(PathPolicy.parse(policy))
    grant = target.gate.open(20)
    assert source.engine.open(target.ticket(grant), source.blocks(20), PATIENCE).path is path


def test_handoff_fails_if_its_required_transport_is_unavailable(rig: Rig) -> None:
    target = rig.target()
    grant = target.gate.open(20)
    apart = replace(target, endpoint=replace(target.endpoint, unix=str(rig.directory / "not there")))
    source = rig.source(PathPolicy.parse("require=shm"))
    with pytest.raises(PeerUnavailableError, match="not there"):
        source.engine.open(apart.ticket(grant), source.blocks(20), PATIENCE)


def test_auto_path_warns_and_uses_tcp_when_shared_memory_fails_on_one_machine(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    target = rig.target()
    source = rig.source(PathPolicy.AUTO)
    apart = replace(target, endpoint=replace(target.endpoint, unix=str(rig.directory / "not there")))
    grant = target.gate.open(20)
    hand_over(source, apart, grant, spans_by_layer(grant, LAYOUT.layers))
    assert [record.levelname for record in caplog.records if "falling back to TCP" in record.message] == ["WARNING"]


def test_transfer_falls_back_to_tcp_if_the_peers_unix_socket_path_reaches_the_wrong_sidecar(rig: Rig, tmp_path: FilePath) -> None:
    """As in two containers of one machine, each with its own files: there the name that a ticket has leads to ourselves."""
    (tmp_path / "ours").mkdir()
    other = Target.make(tmp_path / "ours", name="other")
    target = rig.target()
    source = rig.source(PathPolicy.parse("allow=shm,tcp"))
    grant = target.gate.open(20)
    through = replace(target, endpoint=replace(target.endpoint, unix=other.endpoint.unix))
    try:
        hand_over(source, through, grant, spans_by_layer(grant, LAYOUT.layers))
        (link,) = source.engine._links.values()
        assert (link.path, str(other.address) in link.detail) == (Path.TCP, True)
    finally:
        other.close()


class FullAdapters(Adapters):
    """RDMA devices without room for one more queue pair."""

    def __init__(self, ports: Sequence[Port]) -> None:
        super().__init__(())
        self.ports = (None,)

    def toward(self, peer: IPAddress, *_: object) -> AbstractContextManager[Any]:
        raise MemoryUnavailableError("mlx5_0/1 has no queue pair for us", why="the device has no more room")

    accept = toward

    def close(self) -> None:
        pass


class RoomyAdapters(FullAdapters):
    def toward(self, peer: IPAddress, *_: object) -> AbstractContextManager[Any]:
        return nullcontext(SimpleNamespace(adapter=SimpleNamespace(port=None), gid=None))


@pytest.mark.parametrize("full", ["ours", "the peer's"])
def test_device_without_free_queue_pairs_falls_back_to_tcp(
    full: str, rig: Rig, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    here = QueueAddress(1, 1, "0000:0000:0000:0000:0000:ffff:7f00:0001", 0, 1024, 16)
    queue = SimpleNamespace(address=lambda gid: here, close=lambda: None)
    monkeypatch.setattr("kvferry.transfer.transports.verbs.sending_queue", lambda adapter, link: queue)
    monkeypatch.setattr("kvferry.transfer.regions.Adapters", FullAdapters)
    target = rig.target()
    monkeypatch.setattr("kvferry.transfer.regions.Adapters", FullAdapters if full == "ours" else RoomyAdapters)
    source = rig.source(PathPolicy.parse("allow=rdma,tcp"))
    grant = target.gate.open(20)
    report = send_all(source.engine.open(target.ticket(grant), source.blocks(20), PATIENCE), spans_by_layer(grant, LAYOUT.layers))
    assert report.path is Path.TCP
    assert "RDMA unavailable" in report.detail
    assert "no queue pair for us" in report.detail
    assert ("the peer reports" in report.detail) is (full != "ours")
    assert len([record for record in caplog.records if "over RDMA, falling back to TCP" in record.message]) == 1


# What is left


def test_closing_leaks_no_thread_or_descriptor(path: Path, tmp_path: FilePath) -> None:
    def cycle() -> None:
        rig = Rig(tmp_path)
        target = rig.target()
        source = rig.source(POLICIES[path])
        grant = target.gate.open(20)
        hand_over(source, target, grant, spans_by_layer(grant, LAYOUT.layers))
        rig.close()

    cycle()  # what is made once stays
    with nothing_left():
        for _ in range(4 if path is Path.RDMA else 20):  # One leak is enough to fail, and soft-RoCE connects slowly.
            cycle()
    assert not (tmp_path / "data.sock").exists()


def test_refused_connection_leaks_no_thread_or_descriptor(path: Path, tmp_path: FilePath) -> None:
    rig = Rig(tmp_path)
    target = rig.target()
    source = rig.source(POLICIES[path], replace(LAYOUT, heads=1))
    grant = target.gate.open(20)

    def refused() -> None:
        with pytest.raises(LayoutMismatchError):
            source.engine.open(target.ticket(grant), source.blocks(20), PATIENCE)

    refused()
    with nothing_left():
        for _ in range(20):
            refused()
    rig.close()


@pytest.mark.slow
@pytest.mark.parametrize("count", [1_000, pytest.param(10_000, marks=pytest.mark.extended)])
def test_many_hand_offs_leak_nothing(rig: Rig, path: Path, count: int) -> None:
    count //= 10 if path is Path.RDMA else 1  # Soft RDMA devices take ten times as long, in a guest kernel.
    target = rig.target()
    source = rig.source(POLICIES[path])

    def some(count: int) -> None:
        for number in range(count):
            grant = target.gate.open(16)
            handoff = source.engine.open(target.ticket(grant), source.blocks(16), PATIENCE)
            if number % 10 == 9:
                handoff.ready(PagesReady(0, 1, 0, 16))
                handoff.abort(CancelledByCallerError("given up")).exception(PATIENCE)
                target.gate.wait_failed(grant)
            else:
                send_all(handoff, [PagesReady(0, LAYOUT.layers, 0, 16)])
                target.gate.wait_complete(grant)
                target.gate.adopt(grant)
        target.gate.wait_all_free()
        for told in (target.gate.arrivals, target.gate.completed, target.gate.failed):
            told.clear()

    some(count // 10)
    before = held_bytes()
    with nothing_left():
        some(count)
    assert held_bytes() - before < 4 << 20  # 400 bytes for each of 10,000
