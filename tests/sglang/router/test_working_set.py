"""The caches of two real SGLang instances add up."""

import pytest

from tests.sglang.support.checks import flush
from tests.sglang.support.servers import list_urls, wait_for_instances
from tests.support.taking_turns import CACHE_TOKENS, MIN_HIT_RATIO, SHARED_TOKENS, draw_rounds

pytestmark = [pytest.mark.slow, pytest.mark.extended]


@pytest.fixture(scope="module", params=["prefill", "both"])
def instances(request, servers):
    mode = request.param
    started = [servers.start_instance(f"{mode}{number}", mode, f"--max-total-tokens={CACHE_TOKENS}") for number in range(2)]
    if mode == "prefill":
        started.append(servers.start_instance("decode", "decode"))
    yield [each.wait() for each in started]
    for each in started:
        each.kill()


@pytest.mark.parametrize("num_shared_tokens", SHARED_TOKENS)
def test_agents_that_fit_into_both_caches_together_hit(servers, instances, num_shared_tokens):
    for each in instances:
        flush(each)
    router = servers.start_router(f"router-{num_shared_tokens}", "--engine=sglang", *list_urls(*instances))
    wait_for_instances(router, *instances)
    hit_ratios = []
    for prompts in draw_rounds(num_shared_tokens):
        responses = [router.generate(each, 1).raise_for_status() for each in prompts]
        num_cached = sum(each.json()["meta_info"]["cached_tokens"] for each in responses)
        hit_ratios.append(num_cached / sum(map(len, prompts)))
    router.kill()
    print("hits by round:", *(f"{each:.2f}" for each in hit_ratios))
    assert hit_ratios[-1] >= MIN_HIT_RATIO
