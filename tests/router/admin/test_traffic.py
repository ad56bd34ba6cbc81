"""Health, errors and queues as clients get them, by model and tenant."""

import asyncio

import pytest

from kvferry.router.admin.client_health import RECENT_SECONDS, list_failure_warnings
from kvferry.router.admin.requests import FinishedRequest
from kvferry.router.admin.series import TimeSeries
from kvferry.router.api.failures import Failure
from kvferry.router.api.labels import Account
from tests.fakes.cluster import eventually
from tests.fakes.streams import CHAT, TOOLS, encode, frame, serve_streams
from tests.fakes.vllm import INVALID
from tests.router.admin.traffic_rig import ACME, KEY, call, occupied, two_models


async def list_felt(router):
    return [each for each in (await call(router, "GetCluster"))["warnings"] if each["affectsClients"]]


async def test_rejections_need_attention_and_show_their_model_tenant_and_limit():
    async with two_models(max_requests=1, max_queue=0) as router:
        await router.ask(model="n")
        async with occupied(router):
            for _ in range(15):
                body = {"prompt": "the fox", "model": "m"}
                refusal = await router.http.post("/v1/completions", json=body, headers={"x-kvferry-namespace": "acme"})
        [warning] = await list_felt(router)
        assert warning["severity"] == "error"
        assert warning["message"].startswith("94% of the recent requests for model m failed: 15 of 16 got status 429 (--max-")

        series = await call(router, "GetTimeSeries", key="")
        assert [(each["model"], each["numRequests"], each["numFailed"]) for each in series["models"]] == [
            ("m", 16, 15),
            ("n", 1, 0),
        ]
        assert "acme" not in str(series)
        [error] = series["errors"]
        assert error["failure"]["limit"].startswith("--max-requests 1")
        request = (await call(router, "ExplainRequest", requestId=error["requestId"]))["request"]
        assert (request["model"], request["tenant"], request["failure"]) == ("m", "acme", error["failure"])
        assert error["failure"]["message"] == refusal.json()["error"]["message"]
        for selection, count in (({"model": "n"}, 0), ({"tenantLabel": "none"}, 0), ({"model": "m", "tenantLabel": ACME}, 15)):
            assert sum(each["numRequests"] for each in (await call(router, "GetTimeSeries", **selection))["errors"]) == count
            assert len((await call(router, "ListRequests", failedOnly=True, **selection))["requests"]) == count


async def test_rejection_by_a_full_queue_shows_its_limit():
    async with two_models(max_requests=1, max_queue=2) as router, occupied(router, num_waiting=2):
        await router.ask(kv_namespace="acme")
        [error] = (await call(router, "GetTimeSeries"))["errors"]
        assert "--max-queue 2" in error["failure"]["limit"]


async def test_request_that_is_refused_unread_shows_a_model_that_follows_its_prompt(monkeypatch):
    monkeypatch.setattr("kvferry.router.api.failures._SKIM_SECONDS", 20)
    async with two_models(max_body_bytes=1000) as router:
        await router.http.post("/v1/completions", json={"prompt": '"model": "m" ' * 30_000, "model": "n"})
        [request] = (await call(router, "ListRequests", model="n"))["requests"]
        assert (request["failure"]["status"], request["failure"]["limit"]) == (413, "--max-body-bytes 1000")


async def test_engine_errors_are_shown_without_the_request_that_they_quote():
    async with two_models() as router:
        for server in (*router.prefill, *router.decode):
            server.message = "Model 'm' can't open 'cat.png': {'input': 'the secret prompt'}"
        await router.ask(prompt=INVALID)
        for key, rest in ((KEY, "'cat.png': {…"), ("", "… Only admins can see the rest.")):
            [request] = (await call(router, "ListRequests", key=key))["requests"]
            [error] = (await call(router, "GetTimeSeries", key=key))["errors"]
            assert request["failure"] == error["failure"]
            assert (error["failure"]["status"], error["failure"]["message"].partition("can't open ")[2]) == (500, rest)


@pytest.mark.parametrize("kind", ["vllm", "sglang"])
@pytest.mark.parametrize(
    ("path", "ending"),
    [
        ("/v1/chat/completions", b'data: {"error": {"message": "out of luck", "code": 500}}\n\ndata: [DONE]\n\n'),
        ("/v1/messages", b'event: error\ndata: {"type": "error", "error": {"type": "api_error", "message": "out of luck"}}\n\n'),
    ],
    ids=["chat", "messages"],
)
async def test_stream_that_its_engine_ends_with_an_error_has_failed(kind, path, ending):
    async def fail_midway(events):
        yield frame(b"".join(map(encode, events[:4])))
        await has_started.wait()
        yield frame(ending)

    has_started = asyncio.Event()
    async with serve_streams(kind) as (cluster, engine):
        engine.scripts = [fail_midway]
        async with cluster.http.stream("POST", path, json=CHAT | {"tools": TOOLS, "stream": True}) as response:
            has_started.set()
            await response.aread()
        [request] = (await call(cluster, "ListRequests", failedOnly=True))["requests"]
        assert request["failure"]["status"] >= 500
        assert "out of luck" in request["failure"]["message"]


@pytest.mark.parametrize("option", ["request_timeout", "idle_timeout"])
async def test_timeout_names_the_setting_that_ended_the_request(option):
    async with two_models(**{option: 0.5}) as router:
        router.decode[0].hold = asyncio.Event()
        await router.ask(stream=True)
        [error] = (await call(router, "GetTimeSeries"))["errors"]
        assert error["failure"]["limit"] == f"--{option.replace('_', '-')} 0.5s"


async def test_lasting_queue_needs_attention_before_any_request_has_finished(monkeypatch):
    async with two_models(max_requests=1, max_queue=8) as router:
        traffic = router.cluster.router.admin.traffic
        async with occupied(router, num_waiting=3):
            assert traffic.list_warnings() == []
            monkeypatch.setattr("kvferry.router.admin.client_health._LASTING_SECONDS", 0)
            [warning] = await list_felt(router)
            assert "The queue has 3 requests" in warning["message"]
            assert await router.counted('queue_wait_seconds{model="m"}') > 0
            for label, count in ((ACME, 3), ("none", 0)):
                series = await call(router, "GetTimeSeries", tenantLabel=label)
                assert [each["numQueued"] for each in series["models"]] == [count, 0]
                assert any(each["numQueued"] for each in series["samples"]) == bool(count)
            assert {"label": ACME, "tenant": "acme"} in series["tenantChoices"]
        assert traffic.list_warnings() == []


async def test_deferred_sessions_are_told_apart_from_a_plain_queue(monkeypatch):
    async with two_models(max_requests=1, max_queue=8) as router:
        traffic = router.cluster.router.admin.traffic
        async with occupied(router, num_waiting=3):
            assert "\nkvferry_deferred_requests 0.0\n" in await router.cluster.metrics()
            monkeypatch.setattr(router.cluster.router.cluster.gate.controller, "count_deferred", lambda now: 2)
            assert "\nkvferry_deferred_requests 2.0\n" in await router.cluster.metrics()
            [warning] = traffic.list_warnings()
            assert "this router defers 2 requests" in warning.message
            assert not warning.affects_clients


@pytest.mark.parametrize("stream", [False, True])
async def test_clients_that_leave_without_output_need_attention(stream, monkeypatch):
    monkeypatch.setattr("kvferry.router.admin.series.MIN_ABANDONED_SECONDS", 0)
    async with two_models(max_requests=1, max_queue=8) as router:
        await router.ask(model="n")
        router.prefill[0].hold = asyncio.Event()
        waiting = router.cluster.router.cluster.gate.controller.waiting
        clients = asyncio.gather(*(router.ask(stream=stream) for _ in range(3)))
        await eventually(lambda: router.prefill[0].asked and len(waiting) == 2, "one request runs and two wait")
        clients.cancel()
        with pytest.raises(asyncio.CancelledError):
            await clients
        await eventually(router.cluster.router.admin.traffic.list_warnings, "the clients have left")
        [warning] = await list_felt(router)
        router.prefill[0].hold.set()
    assert warning["severity"] == "warning"
    assert warning["message"].startswith("100% of the recent requests for model m were abandoned: 3 of 3")


@pytest.mark.parametrize("kind", ["vllm", "sglang"])
async def test_client_that_leaves_a_stream_has_waited_since_its_last_token(kind):
    async def stall_twice(events):
        yield frame(b"".join(map(encode, events[:3])))
        await may_go_on.get()
        yield frame(encode(events[3]))
        await may_go_on.get()

    may_go_on = asyncio.Queue()
    async with serve_streams(kind) as (cluster, engine):
        engine.scripts = [stall_twice]
        async with cluster.http.stream("POST", "/v1/chat/completions", json=CHAT | {"tools": TOOLS, "stream": True}) as response:
            events = (line async for line in response.aiter_lines() if line)
            for _ in range(3):
                await anext(events)
            await asyncio.sleep(0.2)
            may_go_on.put_nowait(None)
            await anext(events)
            await asyncio.sleep(0.2)
        finished = cluster.router.admin._requests._requests
        await eventually(lambda: finished, "the request has ended")
        may_go_on.put_nowait(None)
    [request] = finished
    assert 0 < request.left_after_seconds < request.seconds - request.ttft - 0.1


@pytest.mark.parametrize(
    ("account", "count", "seconds", "expected"),
    [
        (Account("m"), 25, 30, ["20% of the recent requests for model m"]),
        (Account("m", ACME), 3, 30, [f"100% of the recent requests of tenant {ACME} for model m"]),
        (Account("m"), 24, 30, []),
        (Account("n"), 2, 30, []),
        (Account("m"), 100, 0.5, []),
    ],
)
def test_which_cancellations_need_attention_beside_a_hundred_successes(account, count, seconds, expected):
    series = TimeSeries(started=0)
    left = FinishedRequest("r", 940, 0, 60, "", "", "", "cancelled", account=account, left_after_seconds=seconds)
    for _ in range(count):
        series.add(left)
    for _ in range(100):
        series.add(FinishedRequest("r", 970, 0, 30, "", "", "", "ok", account=Account("m")))
    warnings = list_failure_warnings(*series.count_outcomes(1000 - RECENT_SECONDS))
    assert [each.message.partition(" were abandoned")[0] for each in warnings] == expected


async def test_model_without_instances_needs_attention():
    async with two_models(expected_models=("lost",)) as router:
        assert (await router.ask(model="lost")).status_code == 503
        assert [(each["model"], each["severity"]) for each in await list_felt(router)] == [("lost", "error")]
        assert await router.counted('model_requests_total{model="lost",outcome="no_workers",status="503",tenant="none"}') == 1
        assert 'kvferry_model_instances{model="lost",role="decode"} 0.0' in await router.cluster.metrics()


@pytest.mark.parametrize(
    ("account", "status", "count", "age", "expected"),
    [
        (Account("n"), 502, 3, 0, ["100% of the recent requests for model n"]),
        (Account("m", ACME), 429, 3, 0, [f"100% of the recent requests of tenant {ACME} for model m"]),
        (Account("m"), 503, 25, 0, ["20% of the recent requests for model m"]),
        (Account("m"), 503, 3, 0, []),
        (Account("n"), 503, 2, 0, []),
        (Account("m"), 400, 100, 0, []),
        (Account("m"), 503, 100, 70, []),
    ],
)
def test_which_failures_need_attention_beside_a_hundred_successes(account, status, count, age, expected):
    series = TimeSeries(started=0)
    for _ in range(count):
        series.add(FinishedRequest("r", 1000 - age, 0, 0, "", "", "", "refused", account=account, failure=Failure(status, "")))
    for _ in range(100):
        series.add(FinishedRequest("r", 1000, 0, 0, "", "", "", "ok", account=Account("m")))
    warnings = list_failure_warnings(*series.count_outcomes(1000 - RECENT_SECONDS))
    assert [each.message.partition(" failed")[0] for each in warnings] == expected
