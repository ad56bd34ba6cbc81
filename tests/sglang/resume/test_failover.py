"""A completion and a chat continue on another decode instance."""

import json

import pytest

from tests.fakes.cluster import stream_events
from tests.fakes.failover import merge
from tests.sglang.support.checks import count_running
from tests.sglang.support.servers import Servers, http, wait_for_instances, wait_until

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


@pytest.fixture
def servers(tmp_path, model):
    with Servers(tmp_path, model) as running:
        yield running


@pytest.mark.parametrize(
    "modes",
    [("decode", "decode", "prefill"), ("both", "both"), ("both", "decode", "prefill"), ("decode", "both", "prefill")],
    ids=["roles", "pool", "from a pool to roles", "from roles to a pool"],
)
def test_streams_are_unchanged_when_their_decode_instance_is_killed(servers, modes):
    router = servers.start_router("router", *(["--placement=load"] if "both" in modes else []))  # It spreads the streams.
    instances = [servers.start_instance(f"{mode}-{number}", mode, router=router) for number, mode in enumerate(modes)]
    victim, survivor, *_ = instances
    wait_for_instances(router, *instances)
    expected = [merge(stream_events(router.post(path, **body))) for path, body in REQUESTS.items()]
    assert not any("token_ids" in each for each in expected)
    for each in (victim, survivor):
        each.post("/slow_down", forward_sleep_time=0.05).raise_for_status()
    paths = sorted(2 * [*REQUESTS], reverse=True)  # Each instance gets one stream of each kind.
    streams = [read_events(servers.enter_context(http.stream("POST", router.url + each, json=REQUESTS[each]))) for each in paths]
    received = [[next(stream) for _ in range(20)] for stream in streams]
    wait_until(lambda: count_running(victim) + count_running(survivor) == 4, "the instances report their requests")
    num_lost = count_running(victim)
    assert num_lost == 2 if modes[0] == modes[1] else num_lost
    victim.kill()
    for number, (events, stream) in enumerate(zip(received, streams, strict=True)):
        assert merge([*events, *stream]) == expected[number // 2]
    assert router.sum_metric('kvferry_stream_failovers_total{outcome="resumed"}') == num_lost
