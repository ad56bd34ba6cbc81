"""``routed_experts`` equals the routing in transformers, however the KV reached its slots."""

import base64
import json
import random
from functools import cache
from itertools import count

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM

from tests.sglang.support.checks import flush
from tests.sglang.support.servers import build_hicache_arguments, http, wait_until
from tests.support.tiny_models import VOCAB_SIZE

NUM_STORED = 288  # the full pages of a prompt
EXPERTS = {"return_routed_experts": True}

load_model = cache(AutoModelForCausalLM.from_pretrained)


def draw_prompt(name, num_tokens=300):
    return random.Random(name).choices(range(VOCAB_SIZE), k=num_tokens)


def assert_routing(checkpoint, prompt, body, start=0):
    """Compare a response's tokens and rows with those of transformers, and return its ``meta_info``."""
    assert "meta_info" in body, body
    output = body["output_ids"]
    expected = load_model(checkpoint)(torch.tensor([prompt + output[:-1]]), output_router_logits=True)
    assert output == expected.logits[0, len(prompt) - 1 :].argmax(-1).tolist()
    experts = torch.stack(expected.router_logits, 1).topk(2).indices.sort().values[start:].numpy()
    rows = np.frombuffer(base64.b64decode(body["meta_info"]["routed_experts"]), np.int32).reshape(experts.shape)
    assert np.flatnonzero((np.sort(rows) != experts).any((1, 2))).tolist() == []
    return body["meta_info"]


def count_stored(meta_info):
    return (meta_info["cached_tokens_details"] or {}).get("storage", 0)


def check_store_hits(generate, server, checkpoint):
    """Request the rows of a prompt that is in the store of ``server``, or that another request has loaded from it."""
    prompt = draw_prompt("store")

    def start_over():
        """Empty the cache, and leave the rows of another prompt in its slots."""
        flush(server)
        generate(draw_prompt(next(seeds), 400), 1).raise_for_status()
        flush(server)

    def load():
        start_over()
        return count_stored(generate(prompt).json()["meta_info"]) == NUM_STORED

    def check(start=0):
        response = generate(prompt, **EXPERTS, routed_experts_start_len=start)
        return assert_routing(checkpoint, prompt, response.json(), start)

    seeds = count()
    wait_until(load, "the prompt is stored")
    assert check()["cached_tokens"] == 0  # The cache has the loaded slots.
    assert check()["cached_tokens"] == NUM_STORED  # They have their rows now.
    start_over()
    assert check()["cached_tokens"] == 0
    start_over()
    assert count_stored(check(start=280)) == 272
    assert check(start=100)["cached_tokens"] == 96
    assert check()["cached_tokens"] == 0
    start_over()
    details = generate(prompt, return_logprob=True, logprob_start_len=280).json()["meta_info"]
    logprobs = load_model(checkpoint)(torch.tensor([prompt])).logits[0].log_softmax(-1)
    expected = [logprobs[index - 1, prompt[index]].item() for index in range(281, len(prompt))]
    assert [each[0] for each in details["input_token_logprobs"][1:]] == pytest.approx(expected, abs=1e-3)
    assert count_stored(details) == 272


@pytest.mark.sglang_ci
def test_stored_kv_is_not_reused_for_tokens_whose_routed_experts_are_requested(moe):
    def generate(*arguments, **fields):
        flush(moe.decode)  # Its hits would count as cached tokens too.
        return moe.router.generate(*arguments, routed_dp_rank=0, **fields)

    check_store_hits(generate, moe.prefill, moe.servers.model)


@pytest.mark.parametrize("tp_size", [1, 2])
def test_non_disaggregated_server_returns_correct_routed_experts_after_loading_kv_from_the_store(moe, servers, tp_size):
    sidecar = servers.start_sidecar(f"tp{tp_size}", "--pool-bytes=1MiB", "--store-bytes=32MiB")
    flags = f"--model-path={moe.servers.model}", *moe.flags, "--chunked-prefill-size=128"
    flags += build_hicache_arguments(sidecar.socket_dir)
    server = servers.start_sglang(f"tp{tp_size}", *flags, tp_size=tp_size, overlaps=tp_size > 1).wait()
    check_store_hits(server.generate, server, moe.servers.model)
    server.kill()


@pytest.mark.sglang_ci
def test_routed_experts_survive_two_retracting_pauses(moe):
    prompt = draw_prompt("pause", 40)
    decode = moe.decode
    body = {"input_ids": prompt, "sampling_params": {"temperature": 0, "max_new_tokens": 30, "ignore_eos": True}, "stream": True}
    decode.post("/slow_down", forward_sleep_time=0.3).raise_for_status()
    try:
        with http.stream("POST", moe.router.url + "/generate", json=body | EXPERTS) as response:
            events = (json.loads(line[6:]) for line in response.iter_lines() if line.startswith("data: {"))
            for number in (1, 2):
                next(each for each in events if len(each["output_ids"]) > 4 * number and count_retractions(each) == number - 1)
                decode.post("/pause_generation", mode="retract").raise_for_status()
                flush(decode)
                decode.post("/continue_generation").raise_for_status()
            decode.post("/slow_down", forward_sleep_time=None)
            *_, last = events
    finally:
        decode.post("/slow_down", forward_sleep_time=None)
        decode.post("/continue_generation")
    assert assert_routing(moe.servers.model, prompt, last)["num_retractions"] == 2


def count_retractions(body):
    return body["meta_info"]["num_retractions"]


@pytest.mark.sglang_ci
def test_routed_experts_survive_retractions_for_lack_of_memory(moe):
    prompts = [draw_prompt(f"memory {number}", 20 + 9 * number) for number in range(4)]
    bodies = moe.router.generate(prompts, 40, **EXPERTS, routed_experts_start_len=5).json()
    for prompt, body in zip(prompts, bodies, strict=True):
        assert_routing(moe.servers.model, prompt, body, start=5)
    assert sum(map(count_retractions, bodies)) > 0


@pytest.mark.sglang_ci
def test_routed_experts_output_matches_transformers_when_earlier_turns_are_cached(moe):
    prompt = draw_prompt("conversation", 50)
    for turn in range(3):
        body = moe.router.generate(prompt, 20, **EXPERTS).json()
        assert (assert_routing(moe.servers.model, prompt, body)["cached_tokens"] > 0) == (turn > 0)
        prompt += body["output_ids"] + draw_prompt(turn, 10)
