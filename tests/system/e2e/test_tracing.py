"""Traces and JSON logs of a real cluster with the reference engine."""

import json

import pytest

from tests.fakes.mock_engine import write_model
from tests.fakes.otlp import receiving, traceparent
from tests.system.e2e.cluster_process import started, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

PROMPT = "confidential " * 8
SAMPLED = "1" * 32
UNSAMPLED = "2" * 32
REJECTED = "3" * 32
ROOT = "router:completions"
PUSH = f"{ROOT} > router:decode > engine:completions > prefill-0:Push"
CHAINS = {
    f"{ROOT} > router:choice",
    f"{ROOT} > router:prefill > engine:completions",
    f"{ROOT} > router:decode > engine:completions",
    f"{ROOT} > router:decode > prefill-0:GetHandoff",
    PUSH,
}


def test_one_trace_covers_the_router_the_engines_and_the_sidecars(tmp_path):
    model = write_model(tmp_path / "model")
    with receiving() as receiver:
        environment = receiver.environment | {"OTEL_BSP_SCHEDULE_DELAY": "50"}
        with started(model, tmp_path / "run", "--log-format=json", "--pool-bytes=16MiB", env=environment, mock=True) as cluster:

            def complete(headers, **changes):
                body = {"model": cluster.model, "prompt": PROMPT, "max_tokens": 4, "temperature": 0, "cache_salt": "confidential"}
                return cluster.http.post(f"{cluster.url}/v1/completions", json=body | changes, headers=headers)

            response = complete(traceparent(SAMPLED)).raise_for_status()
            complete(traceparent(UNSAMPLED, "00")).raise_for_status()
            malformed = complete({"traceparent": "00-nonsense"}).raise_for_status()
            # The error quotes this name, which is too long for the access log.
            assert complete(traceparent(REJECTED), model=PROMPT * 3).status_code == 404
            wait_until(lambda: receiver.list_chains(REJECTED) and receiver.list_chains(SAMPLED).keys() >= CHAINS, 30, "spans")

    chains = receiver.list_chains(SAMPLED)
    request_id = response.headers["x-request-id"]
    assert chains[ROOT].attributes["kvferry.request"] == request_id
    assert chains[PUSH].attributes["kvferry.bytes"] == response.json()["kvferry"]["kv_bytes"] > 0
    assert not any(span.is_error for span in chains.values())
    assert receiver.list_chains(REJECTED)[ROOT].attributes["kvferry.outcome"] == "unknown_model"
    [new_root] = [span for span in receiver.spans if not span.parent]  # Probes and heartbeats start no traces.
    assert new_root.attributes["kvferry.request"] == malformed.headers["x-request-id"]
    assert {span.trace_id for span in receiver.spans} == {SAMPLED, REJECTED, new_root.trace_id}
    assert b"confidential" not in b"".join(receiver.payloads)

    text = "".join(log.read_text() for log in (tmp_path / "run" / "logs").glob("*.log"))
    assert all(line.startswith("{") for line in text.splitlines()), text
    traced = {entry["process"]: entry for entry in map(json.loads, text.splitlines()) if entry.get("trace_id") == SAMPLED}
    assert (traced["router"]["request_id"], traced["router"]["span_id"]) == (request_id, chains[ROOT].id)
    [handoff] = [
        entry for entry in map(json.loads, text.splitlines()) if entry.get("request_id", "").startswith(f"{request_id}-")
    ]
    assert (handoff["process"], handoff["fields"]["bytes"]) == ("daemon[prefill-0]", response.json()["kvferry"]["kv_bytes"])
    assert "confidential" not in text
