"""Concurrent sessions, whose prompts are many times the size of HiCache's host pool, hit the store."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

from tests.fakes.planted_misses import write_text
from tests.sglang.support.servers import PAGE_SIZE, Servers, build_hicache_arguments, http, wait_until
from tests.sglang.support.sessions import GROWING, SMALL_HOST_POOL, count_computed, play
from tests.support.tiny_models import VOCAB_SIZE, tiny_llama

FLAGS = ("--enable-cache-report", f"--page-size={PAGE_SIZE}")
FAST = {"KVFERRY_TEST_SHORT_ATTENTION": "1"}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny_llama(tmp_path_factory.mktemp("llama"), max_position_embeddings=4096)


@pytest.fixture
def own_servers(tmp_path, model):
    with Servers(tmp_path, model) as running:
        yield running


@pytest.fixture(scope="module")
def expected(tmp_path_factory, model):
    """The turns of a server without HiCache that evicts nothing."""
    with Servers(tmp_path_factory.mktemp("large"), model) as servers:
        return play(servers.start_sglang("large", *FLAGS, "--max-total-tokens=65536", **FAST).wait().url, GROWING, 0)


def start_plain(servers, *flags, **options):
    sidecar = servers.start_sidecar("plain", "--pool-bytes=1MiB", "--store-bytes=32MiB")
    store = build_hicache_arguments(sidecar.socket_dir)
    return servers.start_sglang("plain", *store, *FLAGS, *SMALL_HOST_POOL, *flags, **FAST, **options).wait()


def start_pair(servers, **options):
    router = servers.start_router("router")
    flags = *FLAGS, *SMALL_HOST_POOL
    prefill = servers.start_instance("prefill", "prefill", *flags, router=router, has_store=True, **FAST, **options)
    decode = servers.start_instance("decode", "decode", *FLAGS, "--max-total-tokens=32768", router=router, **FAST)
    prefill.wait()
    decode.wait()
    return router.wait()


def check_turns(turns, expected):
    def list_texts(turns):
        return sorted((each.session, each.num_prompt_tokens, each.text) for each in turns)

    assert list_texts(turns) == list_texts(expected)
    assert count_computed(turns) <= 1.1 * count_computed(expected)


def test_plain_server_with_two_ranks_computes_as_much_as_one_with_a_large_cache(own_servers, expected):
    server = start_plain(own_servers, "--chunked-prefill-size=256", tp_size=2, overlaps=True)
    check_turns(play(server.url, GROWING, 0), expected)


def test_fixed_roles_compute_as_much_as_a_server_with_a_large_cache(own_servers, expected):
    check_turns(play(start_pair(own_servers, overlaps=True).url, GROWING, 0), expected)


def test_requests_that_wait_for_the_host_pool_can_be_aborted_and_overtaken(own_servers):
    server = start_plain(own_servers, "--enable-priority-scheduling", KVFERRY_TEST_PACE="0.02 0")
    prompts = [Random(seed).choices(range(VOCAB_SIZE), k=1100) for seed in range(5)]

    def count_requests():
        (load,) = server.get("/v1/loads").json()["loads"]
        return load["num_running_reqs"], load["num_waiting_reqs"]

    with ThreadPoolExecutor(4) as threads:
        slow = [threads.submit(server.generate, prompt, 900, priority=0) for prompt in prompts[:4]]
        wait_until(lambda: count_requests() == (1, 3), "three requests wait")
        assert len(server.generate(prompts[4], priority=100).json()["output_ids"]) == 8
        assert sum(each.done() for each in slow) <= 1
        server.post("/abort_request", abort_all=True).raise_for_status()
    wait_until(lambda: server.post("/flush_cache").is_success, "the server is idle")
    assert server.generate(prompts[4]).json()["meta_info"]["cached_tokens"] == 1100 // PAGE_SIZE * PAGE_SIZE


def test_router_names_the_host_pool_if_sglang_drops_stored_prefixes(own_servers):
    router = start_pair(own_servers, KVFERRY_FEATURES="-prefetch_queue")

    def ask(prompt):
        body = {"model": "tiny", "max_tokens": 1, "messages": [{"role": "user", "content": prompt}]}
        body["diagnostics"] = {"previous_message_id": "none"}
        return http.post(f"{router.url}/v1/messages", json=body).json()["kvferry"]["misses"]

    prompts = [write_text(900) for _ in range(12)]
    for prompt in prompts:
        ask(prompt)
    missed = Counter()
    with ThreadPoolExecutor(len(prompts)) as threads:
        for misses in threads.map(ask, prompts):
            for each in misses:
                missed[each["cause"], each["detail"]] += each["num_tokens"]
    assert missed["host_pool", "raise --hicache-ratio"] > 0.8 * missed.total()
