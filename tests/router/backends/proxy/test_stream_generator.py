"""Seeded streams with random line ends, fields, splits and cuts give the same events through both relays as a standard parser.

``make sim-streams`` runs more seeds.
"""

import os
from random import Random

import pytest

from tests.fakes import https, sse
from tests.fakes.failover import merge
from tests.fakes.streams import CHAT, DONE, TOOLS, frame, serve_streams
from tests.fakes.token_engine import TEXT

NUM_SEEDS = int(os.environ.get("KVFERRY_TEST_STREAM_SEEDS", "12"))
COMPLETION = {"model": "m", "prompt": [0, 1], "max_tokens": 99}
# Each has the engine, the path and the body.
ROUTES = {
    "chat with failover": ("vllm", "/v1/chat/completions", CHAT),
    "completions with failover": ("vllm", "/v1/completions", COMPLETION),
    "chat with tools": ("vllm", "/v1/chat/completions", CHAT | {"tools": TOOLS}),
    "messages": ("vllm", "/v1/messages", CHAT),
    "responses": ("vllm", "/v1/responses", {"model": "m", "input": "hi"}),
    "sglang completions": ("sglang", "/v1/completions", COMPLETION),
    "sglang generate": ("sglang", "/generate", {"text": "hi"}),
}


class Scenario:
    """The script of a request's first attempt.

    Attributes:
        whole: The events that the engine would send without a cut.
        sent: Those that a standard parser finds in the bytes that it does send.
    """

    def __init__(self, seed):
        self._rng = Random(seed)

    def __call__(self, events):
        rng = self._rng
        self.whole = events
        chunks = sse.split_randomly(rng, sse.Writer(rng).write(events))
        if is_cut := rng.random() < 0.6:
            *chunks, last = chunks[: rng.choice([1, len(chunks), *[rng.randint(1, len(chunks))] * 4])]
            chunks += filter(None, [last[: rng.choice([0, len(last) - 1, rng.randrange(len(last))])]])
        self.sent = sse.parse(b"".join(chunks))
        return [*sse.split_randomly(rng, [*map(frame, chunks)]), *[None] * (is_cut and rng.random() < 0.4)]


def drop_annotations(events):
    return [
        each._replace(data={name: value for name, value in each.data.items() if name != "kvferry"})
        if each.data != "[DONE]"
        else each
        for each in events
    ]


def check(scenario, received, *, fails_over):
    sent = scenario.sent
    whole = scenario.whole
    if fails_over:
        assert received[-1].data == "[DONE]"
        merged = merge([each.data for each in received[:-1]])
        assert (merged.get("content") or merged["text"], merged["token_ids"]) == (TEXT, [])
    elif not sent:
        assert received == whole, "a stream without events is retried"
    elif len(sent) == len(whole):
        assert received == sent
    else:
        error, *rest = received[len(sent) :]
        assert received[: len(sent)] == sent
        assert error.data["error"]["code"] == "peer_unavailable"
        assert [each.data for each in rest] == [DONE.data] * (whole[-1] == DONE)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("relay", "route"),
    [*(("python", each) for each in ROUTES), *(("native", each) for each in ROUTES if each not in ("messages", "responses"))],
)
async def test_sse_relays_agree_with_a_standard_parser(relay, route, run_seed, monkeypatch):
    if relay == "python":
        monkeypatch.setattr("kvferry.router.backends.proxy.native.NativeStream.lend", lambda *_: False)
    elif https.IS_ON:
        pytest.skip("these streams take the Python relay")
    (kind, path, body) = ROUTES[route]
    num_native = 0
    for seed in range(run_seed, run_seed + NUM_SEEDS):
        async with serve_streams(kind) as (cluster, engine):  # A new router has no memory of the earlier cuts.
            engine.scripts = [scenario := Scenario(f"{route} {seed}")]
            response = await cluster.http.post(path, json=body | {"stream": True})
            try:
                check(scenario, drop_annotations(sse.parse(response.content)), fails_over="failover" in route)
            except Exception as error:
                error.add_note(f"Replay with: make sim-streams SEED={seed} SEEDS=1")
                raise
            num_native += 'relay="native"' in await cluster.metrics()
    assert num_native or relay == "python" or NUM_SEEDS < 12
