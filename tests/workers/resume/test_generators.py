"""An engine's generators end with their HTTP request, without the garbage collector's help."""

import asyncio

import pytest

from kvferry.workers.resume.generators import bind_to_request
from kvferry.workers.resume.middleware import ResumeMiddleware
from tests.workers.resume.fake_adapter import Adapter


async def generate(lock):
    async with lock:
        yield "token"
        await asyncio.Future()


async def serve(handler):
    scope = {"type": "http", "path": "/generate", "headers": []}
    await ResumeMiddleware(lambda *_: handler(), Adapter())(scope, None, None)


@pytest.mark.parametrize("error", [None, OSError, asyncio.CancelledError])
async def test_generator_that_is_still_referenced_is_closed_however_its_request_ends(error):
    lock = asyncio.Lock()
    kept = []

    async def handle():
        kept.append(bind_to_request(generate(lock)))
        kept.append(await anext(kept[0]))
        if error:
            raise error

    await asyncio.gather(serve(handle), return_exceptions=True)
    assert kept[1] == "token"
    assert not lock.locked()


async def test_task_that_still_waits_for_a_result_is_cancelled():
    lock = asyncio.Lock()
    readers = []

    async def handle():
        results = bind_to_request(generate(lock))
        await anext(results)
        readers.append(asyncio.ensure_future(anext(results)))
        await asyncio.sleep(0)

    await serve(handle)
    await asyncio.wait(readers, timeout=30)
    assert readers[0].cancelled()
    assert not lock.locked()


async def test_dropped_generator_does_not_block_the_next_one_of_its_request():
    lock = asyncio.Lock()

    async def handle():
        for _ in range(2):
            assert await anext(bind_to_request(generate(lock))) == "token"

    await asyncio.wait_for(serve(handle), 30)
