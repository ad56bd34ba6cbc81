"""A router that starts late knows what each rank of a real SGLang caches."""

import random

import pytest

from tests.fakes.locating import LOCATE_PATH, build_lookup, count_engine_blocks
from tests.fakes.verify import ADMIN_KEY
from tests.sglang.support.checks import flush
from tests.sglang.support.servers import PAGE_SIZE, http, wait_until
from tests.support.tiny_models import VOCAB_SIZE

NUM_TOKENS = 4 * PAGE_SIZE


def start_router(servers, name, prefill, decode):
    urls = f"--prefill={prefill.url}", f"--decode={decode.url}"
    return servers.start_router(name, "--engine=sglang", *urls, f"--admin-key={ADMIN_KEY}").wait()


def count_pages(router, prompts):
    return [count_engine_blocks(http.post(router.url + LOCATE_PATH, **build_lookup(each))) for each in prompts]


def draw_prompts(name, number):
    """Return prompts that diverge between two of the feed's hashes."""
    rng = random.Random(name)
    return [[1, 2, 3, index, *rng.choices(range(VOCAB_SIZE), k=NUM_TOKENS - 3)] for index in range(number)]


def check_late_router(servers, early, prefill, decode, page_size):
    prompts = draw_prompts("late", 3)
    for prompt, rank in zip(prompts, (1, 1, 0), strict=True):
        early.generate(prompt, 1, disagg_prefill_dp_rank=rank).raise_for_status()
    flush(decode)
    late = start_router(servers, "late", prefill, decode)
    wait_until(lambda: count_pages(late, prompts) == [NUM_TOKENS // page_size] * 3, "the router has both snapshots", 30)
    for prompt in prompts:
        assert late.generate(prompt, 1).json()["meta_info"]["cached_tokens"] == NUM_TOKENS
    flush(prefill)
    flush(decode)
    wait_until(lambda: count_pages(late, prompts) == [0] * 3, "the router has seen the flush", 30)
    late.kill()


@pytest.mark.sglang_ci
def test_router_started_after_the_engine_finds_cached_prefixes_with_a_store_and_kv_events(moe, servers):
    check_late_router(servers, moe.router, moe.prefill, moe.decode, PAGE_SIZE)


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.healthy_fleet
def test_router_started_after_the_engine_finds_cached_prefixes_with_the_default_page_size_and_two_api_servers(servers):
    flags = "--page-size=1", "--dp-size=2", "--tokenizer-worker-num=2"
    prefill = servers.start_instance("prefill", "prefill", *flags, SGLANG_CPU_OMP_THREADS_BIND="0|1")
    flags = "--page-size=1", "--disaggregation-decode-enable-radix-cache"
    decode = servers.start_instance("decode", "decode", *flags, SGLANG_UNIFIED_RADIX_TREE_CORE_BACKEND="python")
    servers.verify_fleet(prefill, decode)
    router = start_router(servers, "early", prefill.wait(), decode.wait())
    check_late_router(servers, router, prefill, decode, 1)

    prompts = draw_prompts("evicted", 80)  # They exceed the cache, and the updates of one order.
    for prompt in prompts:
        router.generate(prompt, 1, disagg_prefill_dp_rank=0).raise_for_status()
    flush(decode)
    wait_until(lambda: count_pages(router, [prompts[0], prompts[-1]]) == [0, NUM_TOKENS], "the router has seen evictions", 30)
