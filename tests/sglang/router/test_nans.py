"""A passing NaN in a real prefill instance or plain server with a store harms no later request, and costs nobody else's cache."""

import random

import pytest

from tests.fakes import verify
from tests.sglang.support.checks import flush, generate_all, read_tokens
from tests.sglang.support.servers import Servers, wait_until

pytestmark = pytest.mark.extended

MARK = 201  # The planted NaN is in this token's embedding.
CHUNK = 256  # SGLang loads no fewer tokens from the store.


def draw(seed, length):
    return random.Random(seed).choices(range(3, 200), k=length)


def count_cached(server, prompt):
    return server.generate(prompt).json()["meta_info"]["cached_tokens"]


@pytest.fixture
def servers(tmp_path, model):
    with Servers(tmp_path, model) as running:
        yield running


@pytest.mark.parametrize(("mode", "fault"), [("prefill", "NaN on prefill"), ("both", "NaN on null")], ids=["roles", "pool"])
def test_nans_cost_only_their_own_prompt(servers, mode, fault):
    router = servers.start_router("router", f"--admin-key={verify.ADMIN_KEY}")
    options = {"router": router, "overlaps": True, "KVFERRY_TEST_STORES_NANS": "1", **servers.audit_options}
    prefill = servers.start_instance("prefill", mode, f"--chunked-prefill-size={CHUNK}", has_store=True, **options)
    if mode == "prefill":
        servers.start_instance("decode", "decode", "--disaggregation-decode-enable-radix-cache", **options).wait()
    for server in (prefill, router):
        server.wait()
    system = draw("system", CHUNK)
    bystander = [*system, *draw("bystander", 40)]
    router.generate(bystander)

    # The overlap scheduler caches a chunk before its logits are known. It caches the last chunk afterwards.
    for name, length in (("last chunk", 60), ("earlier chunk", CHUNK + 60)):
        prompts = [[*system, MARK, *draw(name, length), 10 + number, 7] for number in range(4)]
        expected = [read_tokens(router.generate(each, cache_salt="reference")) for each in prompts]
        with servers.planting(when=fault, token=MARK, is_passing=True):
            assert read_tokens(router.generate(prompts[0])) != expected[0]
        assert generate_all(router, prompts) == expected
        assert count_cached(router, prompts[1]) >= len(prompts[1]) - 16
        flush(prefill)
        assert generate_all(router, prompts) == expected

    # A restarted instance knows no bad prefix, and finds the earlier chunk in the store.
    prefill.kill()
    prefill.start().wait()
    wait_until(lambda: router.generate(bystander).is_success, "the prefill instance is back")
    assert [read_tokens(router.generate(each)) for each in prompts] == expected
    wait_until(lambda: "did=evict " in prefill.sidecar.log.read_text(), "the bad pages have left the store", 20)

    with servers.planting(when=fault, token=MARK):
        for length in (8, CHUNK + 8):
            router.generate([*system, 4, *[MARK] * length])
    assert count_cached(router, [*system, 5, 6]) == len(system)
    flush(prefill)
    assert count_cached(router, bystander) >= len(system) + 32
    assert not verify.call(router.url, "ListOperations").get("operations")


@pytest.mark.parametrize("options", [{"pp_size": 2}, {"overlaps": True}], ids=["stages", "earlier chunk"])
def test_pages_with_nans_do_not_enter_the_store(servers, options):
    flags = [f"--chunked-prefill-size={CHUNK}"]
    server = servers.start_instance("s", "both", *flags, has_store=True, **options, **servers.audit_options).wait()
    prompt = [*draw("system", CHUNK), MARK, *draw("question", 2 * CHUNK)]
    expected = read_tokens(server.generate(prompt, cache_salt="reference"))
    with servers.planting(when="NaN on null", token=MARK):
        assert read_tokens(server.generate(prompt)) != expected
    flush(server)
    server.kill()
    response = server.start().wait().generate(prompt)
    assert read_tokens(response) == expected
    assert response.json()["meta_info"]["cached_tokens_details"]["storage"] == CHUNK
