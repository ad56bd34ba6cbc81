"""Moves over real sockets, where tokens bypass the request's task. The simulations lack that path and the native relay."""

import asyncio

import pytest

from tests.fakes.cluster import eventually, serving, stream_events
from tests.fakes.counting_engine import CountingEngine
from tests.fakes.vllm import listening


@pytest.mark.parametrize("ending", ["the target takes over", "the source finishes"])
async def test_client_gets_each_token_once_when_a_refused_migration_is_retried_on_another_instance(ending):
    verdicts = asyncio.Queue()
    engines = [CountingEngine(verdicts) for _ in range(3)]
    async with (
        listening(engines[0]) as first,
        listening(engines[1]) as second,
        listening(engines[2]) as third,
        serving([], prefill=(first,), decode=(first, second, third)) as router,
    ):
        records = router.router.cluster.registry.records
        await eventually(lambda: all(each.instance.can_resume for each in records.values()), "all instances are checked")
        request = asyncio.create_task(router.http.post("/v1/completions", json={"model": "m", "prompt": "a", "stream": True}))
        await eventually(lambda: any(each.num_tokens for each in engines), "the stream starts")
        *others, source = sorted(engines, key=lambda each: each.num_streams)
        source.features += ", leaving"
        await eventually(lambda: any(each.num_streams for each in others), "the first move starts")
        target = min(others, key=lambda each: each.num_streams)
        await source.wait_for_tokens()
        verdicts.put_nowait("refuse")
        await eventually(lambda: target.num_streams, "the second move starts")
        await source.wait_for_tokens()
        last = source
        if ending == "the target takes over":
            last = target
            verdicts.put_nowait("accept")
            await eventually(lambda: not source.num_streams, "the source is released")
            await target.wait_for_tokens()
        last.is_finishing = True
        events = stream_events(await request)
        assert [int(event["choices"][0]["text"]) for event in events] == list(range(last.num_tokens))
        await eventually(lambda: not any(each.num_streams for each in engines), "no engine keeps the request")
