"""What clients get from a router over healthy instances: both endpoints, streamed and whole."""

import itertools

import pytest

from kvferry.common.protocol.generation import SamplingParams
from kvferry.types import Role
from tests.fakes.cluster import stream_events
from tests.router.backends.reference.rig import TEXT, create_pair, join_text, routing, tokenize, wait_until_idle
from tests.workers.reference.rig import EOS, Node, wait_for

PROMPT = "the fox " * 5


async def test_completions_and_chats_are_the_decoded_tokens(tmp_path):
    prefill, decode = create_pair()
    async with routing(tmp_path, prefill, decode) as cluster:
        decode.model.answer = ids = await tokenize(cluster, TEXT)
        response = (await cluster.complete(prompt=PROMPT, max_tokens=100)).raise_for_status()
        whole = response.json()
        assert (whole["object"], whole["id"]) == ("text_completion", response.headers["x-request-id"])
        assert whole["choices"] == [{"index": 0, "text": TEXT, "logprobs": None, "finish_reason": "stop"}]
        usage = {"prompt_tokens": 40, "completion_tokens": len(ids) + 1, "total_tokens": 41 + len(ids)}
        assert whole["usage"] == {**usage, "prompt_tokens_details": {"cached_tokens": 0}}
        assert (whole["kvferry"]["prefill"], whole["kvferry"]["decode"], whole["kvferry"]["attempts"]) == ("p", "d", 1)
        assert {len(chunk.token_ids) for chunk in decode.model.chunks} == {1}, "the prompt's KV was handed off"

        response = await cluster.complete(prompt=PROMPT, max_tokens=100, stream=True, stream_options={"include_usage": True})
        events = stream_events(response)
        assert join_text(events) == TEXT
        assert "token_ids" not in response.text
        assert events[-1]["choices"] == []
        assert events[-1]["usage"] == {**usage, "prompt_tokens_details": {"cached_tokens": 32}}
        assert events[-2]["choices"][0]["finish_reason"] == "stop"
        assert events[-2]["kvferry"]["cached_tokens"] == 32
        assert events[-2]["kvferry"]["ttft_seconds"] > 0
        assert all(event["usage"] is None for event in events[:-1])
        assert len({event["id"] for event in events}) == 1

        whole = (await cluster.chat("hello", max_completion_tokens=100, return_token_ids=True)).raise_for_status().json()
        assert whole["object"] == "chat.completion"
        assert whole["choices"][0]["message"] == {"role": "assistant", "content": TEXT}
        assert whole["choices"][0]["token_ids"] == [*ids, EOS]
        assert whole["prompt_token_ids"] == await tokenize(cluster, "<user>hello<assistant>")
        events = stream_events(await cluster.chat("hello", stream=True, return_token_ids=True))
        assert events[0]["choices"][0]["delta"] == {"role": "assistant", "content": ""}
        assert events[0]["prompt_token_ids"] == whole["prompt_token_ids"]
        assert join_text(events) == TEXT
        assert [token for event in events for token in event["choices"][0]["token_ids"]] == [*ids, EOS]
        assert [event["choices"][0]["finish_reason"] for event in events] == [None] * (len(events) - 1) + ["stop"]

        decode.model.answer = []
        for stream in (False, True):
            response = (await cluster.complete(stream=stream)).raise_for_status()
            (choice,) = (stream_events(response)[-1] if stream else response.json())["choices"]
            assert (choice["text"], choice["finish_reason"]) == ("", "stop")
        await wait_until_idle(prefill, decode)


async def test_only_the_decode_instances_cache_limits_the_output(tmp_path):
    async with routing(tmp_path, Node("p", Role.PREFILL, num_blocks=4), Node("d", Role.DECODE, num_blocks=6)) as cluster:
        assert [each["max_model_len"] for each in (await cluster.http.get("/v1/models")).json()["data"]] == [96]
        answer = (await cluster.chat("hello")).raise_for_status().json()
        assert (answer["choices"][0]["finish_reason"], answer["usage"]["total_tokens"]) == ("length", 96)
        assert (await cluster.complete(max_tokens=89)).raise_for_status().json()["usage"]["total_tokens"] == 96
        error = (await cluster.complete(max_tokens=90)).json()["error"]
        assert (error["code"], error["param"]) == ("context_length_exceeded", "max_tokens")


async def test_stop_strings_end_the_answer_before_them(tmp_path):
    node = Node("x", Role.BOTH)
    async with routing(tmp_path, node) as cluster:
        node.model.answer = await tokenize(cluster, TEXT) * 5
        for stops in (["stop"], ["xyz", "quick"], ["G"], ["🙂"], ["fox", "the quick fox"]):
            end, start = min((TEXT.find(each) + len(each), TEXT.find(each)) for each in stops if each in TEXT)
            for ask, stream in itertools.product((cluster.complete, cluster.chat), (False, True)):
                response = (await ask(max_tokens=200, stop=stops, stream=stream)).raise_for_status()
                events = stream_events(response) if stream else [response.json()]
                assert (join_text(events), events[-1]["choices"][0]["finish_reason"]) == (TEXT[:start], "stop")
                assert stream or events[0]["usage"]["completion_tokens"] == len(TEXT[:end].encode())
        await wait_until_idle(node)
    assert max(chunk.first for chunk in node.model.chunks) < 150, "a stop string ends the generation"


async def test_logprobs_have_the_tokens_bytes_and_offsets(tmp_path):
    node = Node("x", Role.BOTH)
    raw = [bytes([byte]) for byte in "a ü🙂b".encode()]
    async with routing(tmp_path, node) as cluster:
        node.model.answer = await tokenize(cluster, "a ü🙂b")
        answer = (await cluster.complete(max_tokens=len(raw), logprobs=2)).raise_for_status().json()["choices"][0]["logprobs"]
        assert answer["tokens"] == [each.decode() if each.isascii() else f"bytes:\\x{each.hex()}" for each in raw]
        assert set(answer["token_logprobs"]) == {-0.5}
        assert all(len(top) == 2 for top in answer["top_logprobs"])
        assert answer["text_offset"] == [0, 1, 2, 3, 3, 4, 4, 4, 4]
        chat = (await cluster.chat(max_tokens=len(raw), logprobs=True, top_logprobs=1)).raise_for_status().json()
        content = chat["choices"][0]["logprobs"]["content"]
        assert [bytes(entry["bytes"]) for entry in content] == raw
        assert all(entry["top_logprobs"] == [{key: entry[key] for key in ("token", "logprob", "bytes")}] for entry in content)
        events = stream_events(await cluster.chat(max_tokens=len(raw), logprobs=True, stream=True))
        assert [bytes(entry["bytes"]) for event in events[1:] for entry in event["choices"][0]["logprobs"]["content"]] == raw


async def test_sampling_parameters_and_the_tenant_reach_the_engine_but_a_clients_order_does_not(tmp_path):
    prefill, decode = create_pair()
    async with routing(tmp_path, prefill, decode) as cluster:
        fields = {"temperature": 0.5, "top_p": 0.25, "top_k": 7, "seed": -1, "stop_token_ids": [300], "ignore_eos": True}
        (await cluster.complete(prompt=[5, 6], max_tokens=3, user="u", **fields)).raise_for_status()
        assert decode.model.chunks[-1].sampling == SamplingParams(5, 0.5, 0.25, 7, 2**64 - 1, (300,), ignore_eos=True)

        async def count_cached(headers=None, **fields):
            response = await cluster.http.post(
                "/v1/completions", json={"model": "tiny", "prompt": PROMPT, **fields}, headers=headers
            )
            usage = response.raise_for_status().json()["usage"]
            assert usage["completion_tokens"] == 16
            return usage["prompt_tokens_details"]["cached_tokens"]

        assert await count_cached(kv_namespace="tenant") == 0
        assert await count_cached({"x-kvferry-namespace": "tenant"}) == 32
        assert await count_cached(kv_namespace="tenant", cache_salt="salt") == 0
        assert await count_cached(cache_salt="salt") == 0
        assert await count_cached(kvferry={"is_prefill": True}) == 0


@pytest.mark.parametrize("stream", [False, True])
async def test_refusals_name_their_field_and_hold_nothing(stream, tmp_path):
    nodes = create_pair()
    async with routing(tmp_path, *nodes) as cluster:
        for field, value, status in [
            ("model", None, 400),
            ("model", 5, 400),
            ("model", "other", 404),
            ("prompt", [256], 400),
            ("prompt", "x" * 512, 400),
            ("max_tokens", 512, 400),
            ("n", 2, 400),
            ("min_p", 0.5, 400),
            ("cache_salt", 5, 400),
        ]:
            response = await cluster.complete(stream=stream, **{field: value})
            assert (response.status_code, response.json()["error"]["param"]) == (status, field), response.text
        await wait_until_idle(*nodes)
        assert (await cluster.complete()).json()["kvferry"]["attempts"] == 1


async def test_requests_are_counted_and_logged_and_their_misses_explained(tmp_path, caplog):
    caplog.set_level("INFO", "kvferry.router.access")
    async with routing(tmp_path, *create_pair()) as cluster:
        await cluster.complete(prompt=PROMPT, max_tokens=4, stream=True)
        await cluster.complete(max_tokens=-1)
        expected = [
            'kvferry_requests_total{endpoint="completions",outcome="ok"} 1.0',
            'kvferry_tokens_total{kind="completion"} 4.0',
            "kvferry_ttft_seconds_count 1.0",
            "kvferry_tpot_seconds_count 1.0",
            'kvferry_handoffs_total{outcome="complete",path="shm"} 1.0',
            'kvferry_pool_blocks{node="d.store0",state="cached"} 2.0',
            "kvferry_requests_running 0.0",
        ]

        async def has_metrics():
            return set(expected) <= set((await cluster.metrics()).splitlines())

        await wait_for(has_metrics, "the metrics are complete", 5)
        savings = (await cluster.http.post("/admin/api/GetSavings", json={})).json()
        assert [(each["name"], each["numTokens"]) for each in savings["requestMisses"]] == [("new_content", "40")]
    served, refused = (each.getMessage() for each in caplog.records if each.name == "kvferry.router.access")
    assert all(part in served for part in ("request=cmpl-", "model=tiny", "completion_tokens=4", "ttft=", "outcome=ok"))
    assert "outcome=refused" in refused
