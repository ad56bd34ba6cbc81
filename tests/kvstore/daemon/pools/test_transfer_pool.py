"""What a transfer pool offers to the code that runs its hand-offs."""

import asyncio
import threading
from dataclasses import replace
from random import Random
from unittest import mock

import pytest

from kvferry.clock import SystemClock
from kvferry.control import Receive
from kvferry.errors import CancelledByCallerError, DeadlineExceededError, ProtocolError
from kvferry.handoff import DataEndpoint
from kvferry.keys import Namespace
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import PoolGeneration, Store
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.node import WorkerInfo
from kvferry.transfer.transport import TrafficClass
from kvferry.types import NodeAddress, Role
from tests.fakes.transfer_engine import REPORT
from tests.kvstore.daemon import small_node

LAYOUT = replace(small_node.LAYOUT, blocks=small_node.BLOCKS)


@pytest.fixture
async def pool():
    clock = SystemClock()

    def new_generation(layout, fingerprint, settled):
        store = Store(layout, fingerprint, GrantNumbers(Random(1)), clock, mock.MagicMock(), 0, settled)
        return PoolGeneration(mock.Mock(), store, mock.Mock(), mock.Mock())

    address = NodeAddress("n", "0" * 16)
    endpoint = DataEndpoint("h", "/d", "t:1")
    pool = BasePool(address, endpoint, LAYOUT.pool_bytes, clock, new_generation, on_sent=mock.Mock())
    await pool.attach(WorkerInfo(Role.DECODE, "", "m", "", 64, LAYOUT, small_node.FINGERPRINT))
    sweeping = asyncio.create_task(pool.holds.sweep())
    await asyncio.sleep(0)
    yield pool
    sweeping.cancel()
    await pool.close()


def receive(pool, seconds=60.0, block=0):
    return pool.holds.receive(Receive(f"r{block}", LAYOUT.block_tokens, (block,), 0, seconds))


async def test_callback_runs_on_the_thread_that_ends_an_incoming_transfer_without_waking_the_event_loop(pool):
    grants = [receive(pool, block=block) for block in range(2)]
    threads = []
    for grant in grants:
        pool.incoming.watch(grant.grant, lambda: threads.append(threading.current_thread()))
    pool.incoming.unwatch(grants[1].grant)
    assert pool.incoming.is_busy
    with mock.patch.object(asyncio.get_running_loop(), "call_soon_threadsafe") as wake:
        for grant in grants:
            thread = threading.Thread(
                target=pool.state.generation.store.revoke, args=(grant.grant, grant.epoch, CancelledByCallerError("revoked"))
            )
            thread.name = grant.request
            thread.start()
            thread.join()
    assert [thread.name for thread in threads] == ["r0"]
    wake.assert_not_called()


async def test_blocks_of_a_cancelled_incoming_transfer_are_not_reused_until_the_senders_writes_have_stopped(pool):
    store = pool.state.generation.store
    grant = receive(pool)
    store._ledger.windows.close_window.return_value = False
    assert not store.conclude(grant)
    assert [each.grant for each in pool.status().holdings] == [grant.grant]
    store.revoke(grant.grant, grant.epoch, CancelledByCallerError("revoked"))
    assert (store.conclude(grant), store.counts().quarantined) == (False, 1)
    store.quiet(grant.grant, grant.epoch)
    with pytest.raises(CancelledByCallerError):
        store.conclude(grant)
    assert store.available == LAYOUT.blocks


@pytest.mark.parametrize(("blocks", "num_cached"), [((-1, 0), 1), ((0, -1), 1), ((0, 0), 0), ((0, 1), -1), ((0, 1 << 70), 0)])
async def test_receive_into_invalid_blocks_is_refused_and_holds_no_blocks(pool, blocks, num_cached):
    with pytest.raises(ProtocolError):
        pool.holds.receive(Receive("r", 2 * LAYOUT.block_tokens, blocks, num_cached * LAYOUT.block_tokens, 60.0))
    assert not pool.status().holdings


async def test_new_receive_wakes_the_timeout_task_only_if_it_expires_before_the_next_check(pool):
    store = pool.state.generation.store
    with mock.patch.object(store, "expire", wraps=store.expire) as expire:
        receive(pool)
        await asyncio.sleep(0.02)
        expire.assert_not_called()
    grant = await asyncio.to_thread(receive, pool, 0.01, 1)
    async with asyncio.timeout(3):  # less than the sweep interval
        with pytest.raises(DeadlineExceededError):
            await pool.incoming.await_grant(grant.grant, grant.epoch)


async def test_worker_detach_runs_session_end_callbacks_once_and_then_fails_pending_receives(pool):
    events = []
    session = pool.state.session
    pool.incoming.watch(receive(pool).grant, lambda: events.append("grant failed"))

    def ended():
        events.append("session ended")

    for _ in range(2):
        session.on_end(ended)
    for _ in range(2):
        pool.detach(session)
    assert events == ["session ended", "grant failed"]


async def test_recording_a_handoff_updates_the_history_and_byte_counters_and_runs_the_sent_callback(pool):
    pool.pushes.record(REPORT, None, Namespace("tenant"))
    status = pool.status()
    assert [each.report for each in status.handoffs] == [REPORT]
    assert [(each.namespace, each.sent_bytes) for each in status.namespaces] == [("tenant", REPORT.bytes)]
    pool.on_sent.assert_called_once_with(TrafficClass.HANDOFF, REPORT, None)
