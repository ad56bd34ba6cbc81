"""Transfers of whole blocks without a session, over real links, among the events that promote them."""

import random
from concurrent.futures import Future
from dataclasses import replace

import numpy as np
import pytest

from kvferry.errors import CancelledByCallerError, DeadlineExceededError, PeerUnavailableError
from kvferry.handoff import Grant
from kvferry.keys import NO_NAMESPACE
from kvferry.layout import CROSS_LAYER, FUSED, HND, Axis
from kvferry.transfer.integrity import checksummer
from kvferry.transfer.receive.windows import WindowOpener
from kvferry.transfer.send import scheduler
from kvferry.transfer.transport import TrafficClass
from kvferry.types import Path
from tests.transfer.ferry_rig import LAYOUT, PATIENCE, POLICIES, Rig

SIZE = LAYOUT.block_tokens
ABORTED = CancelledByCallerError("aborted")


@pytest.fixture(params=[Path.SHM, Path.TCP], ids=lambda path: path.value)
def policy(request):
    return POLICIES[request.param]


@pytest.fixture
def rig(tmp_path):
    yield (made := Rig(tmp_path))
    made.close()


class Transfer:
    """Sends as a sidecar does: without a session if the link accepts that."""

    def __init__(self, source, ticket, seconds=PATIENCE, namespace=NO_NAMESPACE, traffic=TrafficClass.HANDOFF):
        self.grant = ticket.grant
        self.blocks = source.blocks(ticket.grant.tokens)
        self.ended = Future()
        self.num_ends = 0
        source.engine.connect(ticket)
        self.send = transfer = source.engine.try_send(ticket, self.blocks, seconds, namespace, self._end, traffic)
        if transfer is None:
            transfer = source.engine.try_open(ticket, self.blocks, seconds, traffic, namespace, self._end)
            transfer.send_all()
        self.abort = transfer.abort

    def _end(self, report, error):
        self.num_ends += 1
        self.ended.set_result((report, error))


def read_tokens(side, blocks, num_tokens):
    layout = side.layout
    counts = {
        Axis.BLOCK: layout.blocks,
        Axis.TOKEN: SIZE,
        Axis.LAYER: layout.layers,
        Axis.TENSOR: layout.tensors,
        Axis.HEAD: layout.heads,
    }
    pool = side.arena.bytes.reshape(*map(counts.get, layout.order), -1).transpose(*map(layout.order.index, counts), -1)
    return np.concatenate(pool[list(blocks)])[:num_tokens]


def check_delivery(source, target, transfer):
    grant = transfer.grant
    (report, error) = transfer.ended.result(PATIENCE)
    assert error is None
    target.gate.wait_complete(grant)
    first = grant.cached_tokens // SIZE
    num_tokens = grant.tokens - grant.cached_tokens
    sent = read_tokens(source, transfer.blocks[first:], num_tokens)
    assert np.array_equal(read_tokens(target, grant.blocks[first:], num_tokens), sent)
    num_pages = len(grant.blocks[first:]) * LAYOUT.layers * LAYOUT.tensors
    assert (report.request, report.tokens, report.bytes, report.pages) == (grant.request, grant.tokens, sent.nbytes, num_pages)
    target.gate.adopt(grant)


@pytest.mark.parametrize("seed", range(12))
def test_each_random_transfer_ends_exactly_once_and_its_faults_do_not_affect_others(rig, policy, seed, monkeypatch):
    draw = random.Random(seed)
    for limit in draw.sample(["_MAX_INLINE_BYTES", "_MAX_AWAITED_BYTES"], draw.randrange(3)):
        monkeypatch.setattr(checksummer, limit, 0)
    ours, theirs = (replace(LAYOUT, blocks=48, order=draw.choice([LAYOUT.order, CROSS_LAYER, FUSED, HND])) for _ in "ab")
    source = rig.source(policy, ours)
    target = rig.target(theirs)
    history = []
    for _ in range(30):
        faults = {}
        for _ in range(draw.choice([1, 1, 2, 6])):
            num_blocks = draw.randint(1, 8)
            fault = draw.choice([None] * 6 + ["abort", "revoke", "timeout"])
            num_tokens = num_blocks * SIZE - (draw.random() < 0.1)
            every = draw.choice([0, 0, 1, 2, 3, 64])
            grant = target.gate.open(num_tokens, draw.randrange(num_blocks) * SIZE, checksum_every=every)
            if fault == "revoke":
                target.gate.revoke(grant, ABORTED)
            seconds = 1e-6 if fault == "timeout" else PATIENCE
            namespace = draw.choice([NO_NAMESPACE] * 9 + ["other"])
            traffic = draw.choice([TrafficClass.HANDOFF, *TrafficClass])
            faults[Transfer(source, target.ticket(grant), seconds, namespace, traffic)] = fault
        for transfer, fault in faults.items():
            if fault == "abort":
                transfer.abort(ABORTED)
        for transfer, fault in faults.items():
            if fault is None or transfer.ended.result(PATIENCE)[1] is None:
                check_delivery(source, target, transfer)
                continue
            target.gate.wait(lambda grant=transfer.grant: target.gate.is_over(grant))
            if transfer.grant.grant in target.gate.completed:  # The pages overtook the fault.
                target.gate.adopt(transfer.grant)
        target.gate.wait_all_free()
        assert source.engine._credit.used == 0
        (link,) = source.engine._links.values()
        assert not any(link._transmitter._scheduler._frames.values())
        history += faults
    assert {transfer.num_ends for transfer in history} == {1}
    assert {transfer.send.handoff is None for transfer in history if transfer.send} == {True, False}


@pytest.mark.parametrize("event", ["abort", "timeout", "death", "shutdown"])
def test_send_to_a_frozen_peer_fails_on_abort_timeout_peer_death_or_shutdown(rig, policy, event):
    source = rig.source(policy)
    target = rig.child_target()
    source.engine.connect(ticket := target.ticket(4 * SIZE))
    target.stop()
    transfer = Transfer(source, ticket, 0.05 if event == "timeout" else 2 * PATIENCE)
    assert transfer.send is not None
    assert event == "timeout" or not transfer.ended.done()
    cause, expected = {
        "abort": (lambda: transfer.abort(ABORTED), CancelledByCallerError),
        "timeout": (lambda: None, DeadlineExceededError),
        "death": (target.kill, PeerUnavailableError),
        "shutdown": (source.engine.close, CancelledByCallerError),
    }[event]
    cause()
    report, error = transfer.ended.result(PATIENCE)
    assert (type(error), report.bytes, source.engine._credit.used) == (expected, 0, 0)
    target.kill()


@pytest.mark.parametrize("traffic", [TrafficClass.STORE, TrafficClass.BACKGROUND])
def test_lower_traffic_class_takes_the_fast_path_only_for_one_frame(rig, traffic, monkeypatch):
    monkeypatch.setattr(scheduler, "FRAME_BYTES", 2 * LAYOUT.block_bytes)
    monkeypatch.setattr(scheduler, "BACKGROUND_FRAME_BYTES", 2 * LAYOUT.block_bytes)
    source = rig.source(POLICIES[Path.SHM])
    target = rig.target()
    source.engine.connect(target.ticket(grant := target.gate.open(2 * SIZE)))
    (link,) = source.engine._links.values()
    submit = link.carrier.submit
    batches = []
    monkeypatch.setattr(link.carrier, "submit", lambda batch: batches.append(batch) or submit(batch))
    check_delivery(source, target, small := Transfer(source, target.ticket(grant), traffic=traffic))
    assert (small.send.handoff, len(batches)) == (None, 1)
    check_delivery(source, target, large := Transfer(source, target.ticket(target.gate.open(3 * SIZE)), traffic=traffic))
    assert large.send is None
    assert {batch.traffic for batch in batches} == {traffic}


def test_abort_during_the_final_checksum_step_fails_sender_and_receiver(rig, monkeypatch):
    source = rig.source(POLICIES[Path.SHM])  # TCP checks its bytes while it copies them, and has no such step.
    target = rig.target()
    started = Future()
    finish = checksummer.RunningChecksums.finish_inline
    monkeypatch.setattr(
        checksummer.RunningChecksums, "finish_inline", lambda running: started.result(PATIENCE).abort(ABORTED) or finish(running)
    )
    grant = target.gate.open(4 * SIZE, checksum_every=2)
    started.set_result(transfer := Transfer(source, target.ticket(grant)))
    assert transfer.ended.result(PATIENCE)[1] is ABORTED
    assert isinstance(target.gate.wait_failed(grant), CancelledByCallerError)


@pytest.mark.parametrize("order", [LAYOUT.order, CROSS_LAYER, FUSED])
def test_sender_may_write_exactly_the_destination_blocks_that_the_receiver_has_not_cached(rig, order):
    layout = replace(LAYOUT, order=order)
    source = rig.source(POLICIES[Path.SHM], layout)
    target = rig.target(layout)
    grant = Grant(1, 1, "r", (7, 23, 4, 5, 0), 5 * SIZE, SIZE)
    admitted = set()
    WindowOpener(layout, 0).open(target.gate._endpoint, grant)
    for block in range(layout.blocks):
        transfer = Transfer(source, target.ticket(replace(grant, blocks=(block,), tokens=SIZE, cached_tokens=0)))
        if transfer.ended.result(PATIENCE)[1] is None:
            admitted.add(block)
    assert admitted == {0, 4, 5, 23}


@pytest.mark.parametrize("table", [(0,), (0, -1), (0, LAYOUT.blocks), (0, 1 << 64), (0, 1.0), (0, None), "ab"])
def test_send_with_an_invalid_block_table_is_not_started_and_a_valid_retry_succeeds(rig, table):
    source = rig.source(POLICIES[Path.SHM])
    target = rig.target()
    grant = target.gate.open(2 * SIZE)
    source.engine.connect(target.ticket(grant))
    for ticket, blocks in ((target.ticket(grant), table), (target.ticket(replace(grant, blocks=table)), [0, 1])):
        assert source.engine.try_send(ticket, blocks, PATIENCE, NO_NAMESPACE, pytest.fail) is None
    check_delivery(source, target, Transfer(source, target.ticket(grant)))
