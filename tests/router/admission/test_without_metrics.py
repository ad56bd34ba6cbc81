"""A vLLM with ``--disable-log-stats`` describes its batch in ``/health``."""

import math
from types import SimpleNamespace

import pytest
from aiohttp import web

from kvferry.common.protocol.batch_size import BatchStatus, format_batch_status, parse_batch_status
from kvferry.workers.vllm.compat.batch_size import BatchObserver, add_batch_size
from tests.fakes.cluster import eventually
from tests.fakes.vllm import FakeVllm, vllm_cluster


def create_client(ranks, **num_tokens):
    client = SimpleNamespace(
        vllm_config=SimpleNamespace(scheduler_config=SimpleNamespace(max_num_seqs=8)),
        engine_core=SimpleNamespace(engine_ranks_managed=ranks),
        output_processor=SimpleNamespace(),
    )
    set_outputs(client, **num_tokens)
    return client


def set_outputs(client, **num_tokens):
    detokenizers = {name: SimpleNamespace(num_output_tokens=lambda count=count: count) for name, count in num_tokens.items()}
    client.output_processor.request_states = {name: SimpleNamespace(detokenizer=each) for name, each in detokenizers.items()}


async def fetch_health_headers(client):
    messages = []

    async def app(_scope, _receive, send):
        await send({"type": "http.response.start", "headers": []})

    async def send(message):
        messages.append(message)

    await add_batch_size(app, client)({"type": "http", "path": "/health"}, None, send)
    return {name.decode(): value.decode() for name, value in messages[0]["headers"]}


def test_only_new_tokens_count_as_work():
    now = 0.0
    client = create_client([0], running=3, waiting=0)
    observer = BatchObserver(client, lambda: now)
    assert observer.read() == BatchStatus(1, has_queue=True, is_working=True)
    now = 1.0
    assert observer.read().is_working
    now = 10.0
    set_outputs(client, running=3, new=0)
    assert not observer.read().is_working
    set_outputs(client, running=4)
    assert observer.read() == BatchStatus(1, has_queue=False, is_working=True)


def test_status_survives_its_header_and_later_fields():
    status = BatchStatus(4, has_queue=False, is_working=True)
    assert parse_batch_status(format_batch_status(status) + ", later=x") == status
    assert parse_batch_status("ranks=-1, queue=, working=1x") == BatchStatus()


@pytest.mark.parametrize(("ranks", "num_slots"), [([2, 3], 16), ([5], 8), ((), math.inf)], ids=["hybrid", "external", "unknown"])
async def test_router_learns_the_batch_from_the_health_check_alone(monkeypatch, ranks, num_slots):
    headers = await fetch_health_headers(create_client(ranks, running=3, waiting=0))
    assert headers["x-kvferry-batch-size"] == "8"  # Earlier routers multiply this by the ranks in the metrics.
    handle = FakeVllm.handle

    async def handle_without_metrics(server, request):
        if request.path.startswith(("/metrics", "/health")):
            return web.Response(headers=headers)
        return await handle(server, request)

    monkeypatch.setattr(FakeVllm, "handle", handle_without_metrics)
    async with vllm_cluster([{}], [{}]) as router:
        record = router.cluster.router.cluster.registry.records[router.decode[0].url]
        await eventually(lambda: record.batch.worked_at > -math.inf, "the router has seen work")
        assert record.batch.num_slots == num_slots
        assert record.batch.queued_at > -math.inf
        assert record.num_ranks == max(1, len(ranks))
