"""The next turn of a conversation, on every API: its answer, its first token, its rank and the KV that moves."""

import math
import re
from concurrent.futures import ThreadPoolExecutor

import msgspec
import numpy as np
import pytest

from kvferry.common.protocol.rendering import RENDER_PATH
from tests.fakes.verify import ADMIN_KEY
from tests.sglang.support.checks import assert_idle, count_sent_bytes, open_room, wait_until_seen_idle
from tests.sglang.support.corpus import PATHS, STREAM, VERSIONS
from tests.sglang.support.deployments import on_both, on_both_and_roles_in_ci
from tests.sglang.support.servers import PAGE_SIZE, http, wait_until
from tests.support.parity import Case
from tests.support.prompt_rewrites import check_rewrites

MESSAGES = [
    {"role": "user", "content": "The quick brown fox jumps over the lazy dog. " * 4},
    {"role": "assistant", "content": "It does."},
    {"role": "user", "content": "Why?"},
]


def build_turn(path, num_messages, topic):
    """Return a request with the first messages of a conversation that no other topic or API shares a page with."""
    first = {"role": "user", "content": f"{topic}{PATHS.index(path)}: {MESSAGES[0]['content']}"}
    messages = [first, *MESSAGES[1:num_messages]]
    text = "\n".join(each["content"] for each in messages)
    common = {"model": "tiny", "temperature": 0}
    return {
        "/generate": {"text": text, "sampling_params": {"temperature": 0, "max_new_tokens": 4}},
        "/v1/completions": common | {"prompt": text, "max_tokens": 4, "echo": True, "return_token_ids": True},
        "/v1/chat/completions": common | {"messages": messages, "max_tokens": 4, "reasoning_effort": "low"},
        "/v1/messages": common | {"messages": messages, "max_tokens": 4},
        "/v1/responses": common | {"input": messages, "max_output_tokens": 6},
    }[path]


def render(instance, path, body):
    if path == "/generate":
        return render(instance, "/v1/completions", {"prompt": body["text"]})
    response = http.post(instance.url + RENDER_PATH, params={"path": path}, json=[body]).raise_for_status()
    [prompt] = msgspec.msgpack.decode(response.content)
    return np.frombuffer(prompt, np.uint32).tolist()


@pytest.mark.sglang_ci
@on_both
@pytest.mark.parametrize("path", PATHS)
def test_multi_turn_responses_through_the_router_match_those_of_a_single_sglang_server(deployment, path):
    stream = STREAM if "completions" in path else {"stream": True}
    ids = {"return_input_ids_in_sglext": True, "return_output_ids_in_sglext": True} if "chat" in path else {}
    salt = {"cache_salt": f"turns {PATHS.index(path)} {deployment.instances[0].mode}"}
    ignored = (*VERSIONS, "storage", "storage_backend") if deployment.instances[0].mode == "both" else VERSIONS  # It has a store.
    for num_messages, mode in ((1, {}), (3, stream)):
        body = build_turn(path, num_messages, "a") | mode | ids | salt
        Case(path, body, ignored=ignored).compare(deployment.single.url, deployment.router.url)


@pytest.mark.sglang_ci
def test_router_knows_which_differences_sglang_leaves_out_of_a_prompt(fleet):
    check_rewrites(fleet.prefill.url, "sglang")


@on_both_and_roles_in_ci
@pytest.mark.parametrize("path", PATHS)
def test_every_computed_token_has_a_cause_without_the_cache_report(deployment, path):
    router = deployment.router
    prefill = deployment.instances[0]

    def count_explained():
        metrics = http.get(f"{router.url}/metrics").text
        return sum(map(float, re.findall(r"\nkvferry_missed_tokens_total\{.*\} (.*)", metrics)))

    salt = {"cache_salt": f"causes {PATHS.index(path)}"}
    first = build_turn(path, 1, "c") | salt
    second = build_turn(path, 3, "c") | salt
    expected = count_explained() + len(render(prefill, path, first)) % PAGE_SIZE + len(render(prefill, path, second))
    router.post(path, **first).raise_for_status()
    router.post(path, **second, stream=True).raise_for_status()
    wait_until(lambda: count_explained() == expected, "all tokens have a cause", 30)


@pytest.mark.sglang_ci
def test_sglang_decode_first_token_stream_option_defaults_to_admission(fleet):
    assert fleet.decode.get("/server_info").json()["disaggregation_decode_first_token_stream"] == "admission"  # noqa: S105


@pytest.mark.sglang_ci
@pytest.mark.parametrize("path", PATHS)
def test_next_turn_goes_to_the_rank_whose_kv_events_report_its_prefix_and_transfers_only_new_pages(moe, path):
    def count_computed():
        return {each["dp_rank"]: each["total_prefill_uncached_tokens"] for each in moe.prefill.get("/v1/loads").json()["loads"]}

    def is_mirrored(tokens):
        headers = {"authorization": f"Bearer {ADMIN_KEY}"}
        response = http.post(f"{moe.router.url}/admin/api/LocatePrefix", json={"prefix": {"token_ids": tokens}}, headers=headers)
        tiers = [tier for match in response.raise_for_status().json()["matches"] for tier in match["tiers"]]
        return any(each["tier"] == "engine" and each["numBlocks"] == len(tokens) // PAGE_SIZE for each in tiers)

    def send(call):
        """Return the bytes of KV that a call moves, and the prefill ranks that compute for it."""
        num_sent = count_sent_bytes(moe.prefill)
        computed = count_computed()
        call().raise_for_status()
        assert_idle(moe.prefill, moe.decode)
        wait_until(lambda: count_sent_bytes(moe.prefill) > num_sent, "the hand-off is counted", 30)
        ranks = wait_until(lambda: [rank for rank, n in count_computed().items() if n > computed[rank]], "a rank reports", 30)
        return count_sent_bytes(moe.prefill) - num_sent, ranks

    def send_directly():
        fields = open_room(moe.prefill) | {"disagg_prefill_dp_rank": 1}
        with ThreadPoolExecutor(1) as pool:
            pool.submit(moe.prefill.post, path, **first, **fields, routed_dp_rank=1)
            return moe.decode.post(path, **first, **fields)

    # All cases use rank 1, which neither taking turns nor the lowest idle rank would give them.
    first = build_turn(path, 1, "b")
    second = build_turn(path, 3, "b")
    old = render(moe.prefill, path, first)
    new = render(moe.prefill, path, second)
    assert_idle(moe.prefill, moe.decode)
    num_first_bytes, _ = send(send_directly)
    wait_until(lambda: is_mirrored(old), "the router has the events", 30)
    wait_until_seen_idle(moe.router)
    num_second_bytes, ranks = send(lambda: moe.router.post(path, **second))
    assert ranks == [1]
    page_bytes = num_first_bytes / math.ceil(len(old) / PAGE_SIZE)
    assert num_second_bytes == page_bytes * (math.ceil(len(new) / PAGE_SIZE) - len(old) // PAGE_SIZE)


@pytest.mark.sglang_ci
def test_prompt_tokenization_endpoint_returns_no_tokens_for_an_invalid_chat_request(fleet):
    for body in ({"model": "tiny", "messages": []}, {"messages": 3}, "text"):
        assert render(fleet.prefill, "/v1/chat/completions", body) == []
    assert http.post(fleet.prefill.url + RENDER_PATH, params={"path": "/flush_cache"}, json=[{}]).status_code == 400
