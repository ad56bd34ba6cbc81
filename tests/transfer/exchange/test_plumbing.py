import asyncio
import logging
import os
import socket
from dataclasses import replace
from unittest import mock

import pytest

from kvferry.common.memfd import create_memfd
from kvferry.control import Receive
from kvferry.errors import CancelledByCallerError, PeerUnavailableError
from kvferry.handoff import HandoffReport
from kvferry.kvstore.daemon.handoff.plane import HandoffLog
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.channel import Channel
from kvferry.transfer.exchange.fills import FillProgress
from kvferry.transfer.exchange.marks import Marks
from kvferry.types import NodeAddress, Path
from kvferry.workers.handoff.link import Outbox

NODE = NodeAddress("d", "0")
REPORT = HandoffReport("r", NODE, NODE, Path.TCP, 16, 10**9, 1, 1.0, 0.001)


def test_sidecar_sees_through_shared_memory_which_kv_a_rank_has_forbidden_it_to_send():
    rank = Marks()
    sidecar = Marks(os.dup(rank.fd))
    rank.revoke(7)
    assert [sidecar.is_revoked(key) for key in (6, 7, 8)] == [False, True, False]
    rank.close(revokes_all=True)
    assert sidecar.is_revoked(8)
    sidecar.close()


def test_shared_memory_file_for_cancelling_sends_is_refused_unless_sealed_against_truncation():
    with os.fdopen(create_memfd("marks"), "r+b") as file:
        file.truncate(1 << 20)
        with pytest.raises(ValueError, match="truncated"):
            Marks(file.fileno())


async def test_successful_transfers_of_a_request_share_a_log_line_and_a_failed_one_gets_its_own(caplog):
    caplog.set_level(logging.INFO)
    log = HandoffLog()
    log.add(REPORT, None)
    log.add(replace(REPORT, transfer_seconds=4.0), None)
    log.add(REPORT, PeerUnavailableError("it is gone"))
    await asyncio.sleep(0)
    failed, complete = caplog.messages
    assert "outcome=failed bytes=1000000000 " in failed
    assert "outcome=complete transfers=2 bytes=2000000000 rate=0.50GB/s" in complete


@pytest.mark.parametrize("has_successor", [True, False])
async def test_message_delayed_for_batching_arrives_even_if_no_other_follows(has_successor):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        ours = socket.create_connection(listener.getsockname())
        theirs = listener.accept()[0]
    ours.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    reads = asyncio.Queue()
    channels = [Channel(sock, m.Answer, reads.put_nowait, lambda: None) for sock in (ours, theirs)]
    answers = [m.Answer(1), m.Answer(2)][: 1 + has_successor]
    for answer in answers:
        channels[0].send([answer], has_more=answer.id == 1)
    assert await asyncio.wait_for(reads.get(), 10) == answers
    for channel in channels:
        channel.close()


def test_receive_progress_is_reported_to_the_rank_at_intervals_and_stops_after_a_cancel():
    request = m.Send("r", block_tokens=4, segment_blocks=4)
    fill = FillProgress(m.Fill(1, (("a:1", request),), Receive("r", 64, tuple(range(16)), 8, 30.0), reports_progress=True), 0.0)
    updates = [fill.handle(m.Arrived(1, end)) for end in range(12, 36, 4)]
    assert [update.end_token for update in updates if update] == [16, 24, 32]
    fill.handle(CancelledByCallerError("the load was aborted"))
    assert fill.handle(m.Arrived(1, 60)) is None


def test_rank_batches_the_announcement_of_a_new_handoff_with_its_next_message_to_the_sidecar():
    class Link:
        def send(self, messages):
            writes.append(messages)

    writes = []
    outbox = Outbox(pytest.fail)
    outbox.switch(Link())
    offer = m.Offer(1, "r", (1,))
    withdrawal = m.Withdraw(1)
    outbox.serial.run(lambda: (outbox.post(offer), outbox.defer_offers()))
    assert not writes
    outbox.serial.run(lambda: (outbox.post(withdrawal), outbox.defer_offers()))
    assert writes == [[offer, withdrawal]]


def test_each_offer_carries_the_first_of_its_pages_that_are_sent_with_it():
    writes = []
    outbox = Outbox(pytest.fail)
    outbox.switch(mock.Mock(send=writes.append))
    first, second, other = (m.Pages(key, index, 1, m.PageState.READY, (7,)) for key, index in ((1, 0), (1, 1), (3, 0)))
    with outbox.serial:
        for message in (m.Offer(1, "a", (2,)), m.Offer(2, "b", (1,)), other, first, second):
            outbox.serial.run(outbox.post, message)
    assert writes == [[m.Offer(1, "a", (2,), pages=first), m.Offer(2, "b", (1,)), other, second]]


async def test_sidecar_reuses_one_decoded_block_table_for_ranks_that_send_identical_tables():
    tables = [tuple(range(512)), tuple(range(512)), (*range(511), 600), tuple(range(30_000))]
    received = []
    for table in tables:
        ours, theirs = socket.socketpair()
        rank = Channel(ours, m.ToRank, pytest.fail, pytest.fail)
        sidecar = Channel(theirs, m.FromRank, received.extend, pytest.fail)
        rank.send([m.Pages(1, 0, len(table), m.PageState.READY, table)])
        while sidecar.read():
            pass
        rank.close()
        sidecar.close()
    assert [pages.blocks for pages in received] == tables
    assert received[0].blocks is received[1].blocks
