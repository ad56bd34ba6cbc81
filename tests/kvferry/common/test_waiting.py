"""Shielded work."""

import asyncio

import pytest

from kvferry.common.waiting import shield


async def test_shielded_work_outlives_its_waiter_and_then_fails_without_a_log_line(caplog):
    work = asyncio.get_running_loop().create_future()
    shield(work).cancel()
    await asyncio.sleep(0)
    work.set_exception(OSError("late"))
    await asyncio.sleep(0)
    assert isinstance(work.exception(), OSError)
    assert not caplog.records


@pytest.mark.parametrize("outcome", ["result", "error", "cancellation"])
async def test_waiter_gets_the_outcome_of_shielded_work(outcome):
    work = asyncio.get_running_loop().create_future()
    waiting = shield(work)
    ends = {"result": lambda: work.set_result(7), "error": lambda: work.set_exception(OSError()), "cancellation": work.cancel}
    ends[outcome]()
    (found,) = await asyncio.gather(waiting, return_exceptions=True)
    assert type(found) is {"result": int, "error": OSError, "cancellation": asyncio.CancelledError}[outcome]
