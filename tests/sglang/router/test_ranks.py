"""The router keeps a conversation on one DP rank of a real SGLang prefill instance, and honors the ranks that clients name."""

import json
import random

import pytest

from tests.sglang.support.checks import flush, read_tokens
from tests.sglang.support.servers import ADMIN_KEY, PAGE_SIZE, http, ports, wait_until
from tests.support.tiny_models import VOCAB_SIZE

TURN = 4 * PAGE_SIZE


def draw_prompts(name):
    rng = random.Random(name)
    return [rng.choices(range(VOCAB_SIZE), k=TURN + 1) for _ in range(2)]


def find_prefill_ranks(router, decode, prompt):
    """Return the prefill ranks that have cached a prompt. Afterwards both have."""

    def count_cached(rank):
        flush(decode)  # Its own hits would count too.
        return router.generate(prompt, 1, disagg_prefill_dp_rank=rank).json()["meta_info"]["cached_tokens"]

    return list(filter(count_cached, range(2)))


@pytest.mark.parametrize("rank", [0, pytest.param(1, marks=pytest.mark.sglang_ci)])
@pytest.mark.parametrize("name", ["routed_dp_rank", "disagg_prefill_dp_rank", "x-data-parallel-rank"])
def test_batch_is_prefilled_on_the_dp_rank_that_the_client_requests(moe, name, rank):
    prompts = draw_prompts(f"{name} {rank}")
    retries = moe.router.sum_metric("kvferry_request_retries_total")
    fields, headers = ({}, {name: str(rank)}) if name.startswith("x-") else ({name: rank}, {})
    body = {"model": "tiny", "prompt": prompts, "max_tokens": 2, "n": 2} | fields
    response = http.post(moe.router.url + "/v1/completions", json=body, headers=headers)
    assert response.status_code == 200, response.text
    assert len(response.json()["choices"]) == 4
    assert [find_prefill_ranks(moe.router, moe.decode, each) for each in prompts] == [[rank]] * 2
    assert moe.router.sum_metric("kvferry_request_retries_total") == retries


@pytest.mark.sglang_ci
def test_client_chosen_dp_rank_gives_the_same_tokens_under_any_placement_policy(moe, servers):
    urls = (f"--prefill={moe.prefill.url}", f"--decode={moe.decode.url}")
    prompts = draw_prompts("placement")
    by_load = servers.start_router("by-load", "--engine=sglang", *urls, "--placement=load").wait()
    expected = read_tokens(moe.router.generate(prompts))
    for router in (moe.router, by_load):
        assert [read_tokens(router.generate(prompts, routed_dp_rank=rank)) for rank in range(2)] == [expected] * 2
    by_load.kill()


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.healthy_fleet
def test_turns_of_a_conversation_are_routed_to_the_same_dp_rank(servers):
    router = servers.start_router("router", f"--admin-key={ADMIN_KEY}")
    options = {"SGLANG_CPU_OMP_THREADS_BIND": "0|1"}
    events = json.dumps({"publisher": "zmq", "endpoint": f"tcp://*:{next(ports)}"})
    next(ports)  # The second rank publishes on the next port.
    prefill = servers.start_instance(
        "prefill", "prefill", "--dp-size=2", f"--kv-events-config={events}", router=router, **options
    )
    decode = servers.start_instance("decode", "decode", "--dp-size=2", router=router, **options)
    servers.verify_fleet(prefill, decode)
    for server in (prefill, decode, router):
        server.wait()
    rng = random.Random(0)
    decode_ranks = set()

    def count_cached(prompt, **fields):
        """Return the prompt's hit on the prefill instance, and the tokens that it generates."""
        response = router.generate([prompt], **fields)
        decode_ranks.add(response.json()[0]["meta_info"]["dp_rank"])
        return response.json()[0]["meta_info"]["cached_tokens"], read_tokens(response)

    conversations = [[] for _ in range(3)]  # An odd number, so that taking turns would change ranks.
    for turn in range(3):
        for prompt in conversations:
            prompt.extend(rng.randrange(VOCAB_SIZE) for _ in range(TURN))
            assert count_cached(prompt)[0] == turn * TURN
    assert decode_ranks == {0, 1}
    homes = []
    for prompt in conversations:
        (first, tokens), (second, same_tokens) = (count_cached([*prompt, 1], routed_dp_rank=rank) for rank in range(2))
        assert (sorted((first, second)), tokens) == ([0, 3 * TURN], same_tokens)
        homes.append(first > 0)
    assert set(homes) == {True, False}

    for prefill_rank, decode_rank in [(0, 0), (1, 1), (0, 1), (1, 0)]:
        prompts = draw_prompts(f"{prefill_rank} to {decode_rank}")
        response = router.generate(prompts, routed_dp_rank=decode_rank, disagg_prefill_dp_rank=prefill_rank)
        assert [each["meta_info"]["dp_rank"] for each in response.json()] == [decode_rank] * 2
        assert find_prefill_ranks(router, decode, prompts[1]) == [prefill_rank]

    def are_found():
        responses = (router.post("/admin/api/LocatePrefix", prefix={"token_ids": prompt}) for prompt in conversations)
        return all(each.json()["matches"] for each in responses)

    wait_until(are_found, "the router has the events of both ranks", 10)
