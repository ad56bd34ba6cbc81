import asyncio
from types import SimpleNamespace

import pytest

from kvferry.errors import DeadlineExceededError, PeerUnavailableError
from kvferry.workers.session.attachment import Attachment
from kvferry.workers.session.holds import Hold
from kvferry.workers.session.tasks import Tasks, settle


async def test_close_also_cancels_the_cleanup_that_a_cancelled_task_waits_for():
    tasks, cleanups = Tasks(asyncio.get_running_loop()), []

    async def work():
        try:
            await asyncio.Event().wait()
        finally:
            cleanups.append(tasks.spawn(asyncio.sleep(30)))
            await settle(cleanups)

    tasks.spawn(work())
    await asyncio.sleep(0)
    await tasks.close()
    assert cleanups[0].cancelled()


async def test_copies_stop_before_a_timeout_ends_the_session(monkeypatch):
    events = []

    async def time_out(*_):
        raise DeadlineExceededError("no response")

    async def close():
        events.append("closed")

    monkeypatch.setattr("kvferry.proto.codec.rpc.call", time_out)
    pool = SimpleNamespace(address="pool", membership=0, close=close)
    attachment = Attachment(pool, None, None, pool, on_timeout=lambda: events.append("stopped"))
    with pytest.raises(PeerUnavailableError, match="Seal timed out"):
        await Hold(Tasks(asyncio.get_running_loop()), attachment, ()).seal()
    assert events == ["stopped", "closed"]
