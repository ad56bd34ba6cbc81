"""A completion continues on another decode instance."""

import json

from tests.fakes.cluster import stream_events
from tests.fakes.failover import merge
from tests.sglang.checks import count_running
from tests.sglang.servers import http, wait_until

BODY = {
    "model": "tiny",
    "prompt": "What does the quick brown fox do?",
    "temperature": 0,
    "max_tokens": 200,
    "ignore_eos": True,
    "stream": True,
    "stream_options": {"include_usage": True},
}


def test_stream_is_unchanged_when_its_decode_instance_is_killed(servers):
    router = servers.start_router("router")
    prefill = servers.start_instance("prefill", "prefill", router=router)
    decodes = [servers.start_instance(f"decode-{number}", "decode", router=router) for number in range(2)]
    for server in (prefill, *decodes, router):
        server.wait()
    wait_until(lambda: (ready := router.get("/ready").json())["whole"] and len(ready["instances"]) == 3, "all are ready")
    expected, events = merge(stream_events(router.post("/v1/completions", **BODY))), []
    for each in decodes:
        each.post("/slow_down", forward_sleep_time=0.05).raise_for_status()
    with http.stream("POST", f"{router.url}/v1/completions", json=BODY) as response:
        for line in response.iter_lines():
            if line.startswith("data: {"):
                events.append(json.loads(line[6:]))
                if len(events) == 20:
                    [victim] = wait_until(lambda: list(filter(count_running, decodes)), "an instance reports the request")
                    victim.kill()
    assert merge(events) == expected
    assert "token_ids" not in expected
    assert router.sum_metric('kvferry_stream_failovers_total{outcome="resumed"}') == 1
