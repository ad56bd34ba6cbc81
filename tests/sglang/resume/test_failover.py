"""A completion and a chat continue on another decode instance."""

import json

from tests.fakes.cluster import stream_events
from tests.fakes.failover import merge
from tests.sglang.support.checks import count_running
from tests.sglang.support.servers import http, wait_until

QUESTION = "What does the quick brown fox do?"
BODY = {
    "model": "tiny",
    "temperature": 0,
    "max_tokens": 200,
    "ignore_eos": True,
    "stream": True,
    "stream_options": {"include_usage": True},
}
REQUESTS = {
    "/v1/completions": BODY | {"prompt": QUESTION},
    "/v1/chat/completions": BODY | {"messages": [{"role": "user", "content": QUESTION}]},
}


def read_events(response):
    return (json.loads(line[6:]) for line in response.iter_lines() if line.startswith("data: {"))


def test_streams_are_unchanged_when_their_decode_instance_is_killed(servers):
    router = servers.start_router("router")
    prefill = servers.start_instance("prefill", "prefill", router=router)
    victim, survivor = (servers.start_instance(f"decode-{number}", "decode", router=router) for number in range(2))
    for server in (prefill, victim, survivor, router):
        server.wait()
    wait_until(lambda: (ready := router.get("/ready").json())["whole"] and len(ready["instances"]) == 3, "all are ready")
    expected = [merge(stream_events(router.post(path, **body))) for path, body in REQUESTS.items()]
    assert not any("token_ids" in each for each in expected)
    for each in (victim, survivor):
        each.post("/slow_down", forward_sleep_time=0.05).raise_for_status()
    paths = sorted(2 * [*REQUESTS], reverse=True)  # Each instance gets one stream of each kind.
    streams = [read_events(servers.enter_context(http.stream("POST", router.url + each, json=REQUESTS[each]))) for each in paths]
    received = [[next(stream) for _ in range(20)] for stream in streams]
    wait_until(lambda: count_running(victim) == 2, "the instance reports its requests")
    victim.kill()
    for number, (events, stream) in enumerate(zip(received, streams, strict=True)):
        assert merge([*events, *stream]) == expected[number // 2]
    assert router.sum_metric('kvferry_stream_failovers_total{outcome="resumed"}') == 2
