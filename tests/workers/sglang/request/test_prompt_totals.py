"""Any API server of an SGLang instance reports the prompt tokens and the cache hits of all of them."""

import asyncio
import json
from types import SimpleNamespace

from kvferry.common.protocol.hit_counts import TOTALS_PATH
from kvferry.workers.resume.servers import ServerGroup
from kvferry.workers.sglang.request import prompt_totals
from kvferry.workers.sglang.request.prompt_totals import TotalsMiddleware

HIT = {"prompt_tokens": 100, "cached_tokens": 48, "cached_tokens_details": {"device": 16, "host": 0, "storage": 32}}
MISS = {"prompt_tokens": 10, "cached_tokens": 0, "cached_tokens_details": None}


async def run_prompt(server, info, *, log_metrics=True):
    async def stream(_):
        for _ in range(3):
            yield {"meta_info": info}

    results = server.follow(stream, SimpleNamespace(log_metrics=log_metrics))
    assert [each async for each in results] == [{"meta_info": info}] * 3


async def get_totals(server):
    sent = asyncio.Queue()
    await server({"method": "GET", "path": TOTALS_PATH}, None, sent.put)
    return sent.get_nowait()["status"], json.loads(sent.get_nowait()["body"])


async def test_each_prompt_counts_once_and_health_checks_and_aborts_do_not():
    server = TotalsMiddleware(None, ServerGroup())
    await run_prompt(server, HIT)
    await run_prompt(server, MISS)
    await run_prompt(server, MISS, log_metrics=False)
    await run_prompt(server, {"prompt_tokens": 7})
    assert await get_totals(server) == (200, {"num_tokens": 110, "num_cached": 48, "num_stored": 32})


async def test_totals_do_not_fall_when_an_api_server_is_replaced(monkeypatch):
    monkeypatch.setattr(prompt_totals, "_PEER_SECONDS", None)
    groups = [ServerGroup() for _ in range(3)]
    first, second, successor = (TotalsMiddleware(None, each) for each in groups)
    groups[0].peers = [groups[1].serve]
    await run_prompt(first, MISS)
    await run_prompt(second, HIT)
    expected = 200, {"num_tokens": 110, "num_cached": 48, "num_stored": 32}
    assert await get_totals(first) == expected

    groups[0].peers = [groups[2].serve]
    groups[2].peers = [groups[0].serve]
    assert await get_totals(successor) == expected
    assert await get_totals(first) == expected


async def test_no_totals_are_reported_while_an_api_server_does_not_respond(monkeypatch):
    monkeypatch.setattr(prompt_totals, "_PEER_SECONDS", 0.001)
    group = ServerGroup()
    group.peers = [lambda *_: asyncio.Event().wait()]
    assert await get_totals(TotalsMiddleware(None, group)) == (503, None)
