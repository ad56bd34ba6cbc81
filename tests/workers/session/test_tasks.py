import asyncio
from types import SimpleNamespace

import pytest

from kvferry.errors import CancelledByCallerError, ConfigError, DeadlineExceededError, PeerUnavailableError
from kvferry.proto.codec import api
from kvferry.workers.attachment import Attachment, keep_attached, request_pool
from kvferry.workers.session.holds import Hold
from kvferry.workers.session.tasks import Tasks, settle


async def test_close_also_cancels_the_cleanup_that_a_cancelled_task_waits_for():
    tasks = Tasks(asyncio.get_running_loop())
    cleanups = []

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


async def test_sidecar_call_timeout_stops_copies_before_it_closes_the_connection(monkeypatch):
    events = []

    async def time_out(*_):
        raise DeadlineExceededError("no response")

    async def close():
        events.append("closed")

    monkeypatch.setattr("kvferry.proto.codec.rpc.call", time_out)
    pool = SimpleNamespace(address="pool", membership=0, close=close)
    attachment = Attachment(pool, None, pool, on_timeout=lambda: events.append("stopped"))
    with pytest.raises(PeerUnavailableError, match="Seal timed out"):
        await Hold(Tasks(asyncio.get_running_loop()), attachment, ()).seal()
    assert events == ["stopped", "closed"]


async def test_a_call_that_a_stopping_sidecar_cancels_is_retried(tmp_path, monkeypatch):
    errors = [CancelledByCallerError("OpenPool was cancelled"), ConfigError("refused")]

    async def call(*_):
        raise errors.pop(0)

    monkeypatch.setattr("kvferry.proto.codec.rpc.call", call)
    with pytest.raises(ConfigError):
        await keep_attached(tmp_path, None, None, None, lambda directory: request_pool(directory, api.OPEN_POOL, None))
    errors.append(CancelledByCallerError("OpenPool was cancelled"))
    with pytest.raises(PeerUnavailableError):
        await request_pool(tmp_path, api.OPEN_POOL, None)
