"""Plain servers, which have no ``--disaggregation-mode``, serve as a pool."""

import json
import random

import pytest

from tests.fakes.locating import LOCATE_PATH, build_lookup, count_engine_blocks
from tests.fakes.verify import ADMIN_KEY, call, check_passes, count_stored, find_faults, select
from tests.sglang.support.checks import PROMPTS, assert_idle, generate_all, read_tokens, rooms, wait_until_seen_idle
from tests.sglang.support.models import build_eagle_flags
from tests.sglang.support.servers import PAGE_SIZE, Servers, http, list_urls, wait_for_instances, wait_until
from tests.support.tiny_models import tiny_gemma3, tiny_qwen3_5


def draw_prompt(name, num_tokens):
    return random.Random(name).choices(range(256), k=num_tokens)


def test_pool_gives_a_single_servers_tokens(pool):
    assert generate_all(pool.router, PROMPTS) == read_tokens(pool.single.generate(PROMPTS))
    assert_idle(*pool.instances)


def test_next_turn_goes_to_the_server_that_caches_its_prefix(pool):
    """The first turns bypass the router, so only the servers' feeds can tell it where they are."""
    for number, member in enumerate(pool.instances * 2):
        prompt = draw_prompt(f"turn {number}", 12 * PAGE_SIZE)
        member.generate(prompt, 1).raise_for_status()
        wait_until(lambda prompt=prompt: count_mirrored(pool.router, prompt) == 12, "the router has the prefix", 30)
        wait_until_seen_idle(pool.router)
        assert pool.router.generate([*prompt, 1, 2], 1).json()["meta_info"]["cached_tokens"] == len(prompt)


def count_mirrored(router, prompt):
    return count_engine_blocks(http.post(router.url + LOCATE_PATH, **build_lookup(prompt)))


def test_servers_that_are_listed_in_both_roles_form_a_pool(pool):
    """One of them has no plug-in."""
    pool.single.mode = "both"
    instances = pool.instances[0], pool.single
    router = pool.servers.start_router("by-url", "--engine=sglang", *list_urls(*instances))
    wait_for_instances(router, *instances)
    assert generate_all(router, PROMPTS[:8]) == read_tokens(pool.single.generate(PROMPTS[:8]))
    router.kill()


def test_verify_passes(pool):
    checks = ("memory", "peer", "load", "turn", "move", "failover")
    check_passes(pool.router.url, checks, select(*checks))


def test_prefix_travels_through_the_store(pool):
    writer, reader = pool.instances
    prompt = draw_prompt("travels", 20 * PAGE_SIZE + 1)
    expected = read_tokens(writer.generate(prompt))
    wait_until(lambda: count_stored(pool.router.url, prompt) == 20, "the prefix is stored", 30)
    writer.post("/pause_generation", mode="in_place").raise_for_status()
    try:
        wait_until(lambda: "paused" in list_states(pool.router), "the router knows of the pause", 30)
        response = pool.router.generate(prompt)
    finally:
        writer.post("/continue_generation").raise_for_status()
    assert read_tokens(response) == expected
    assert response.json()["meta_info"]["cached_tokens_details"]["storage"] == 20 * PAGE_SIZE
    wait_until(lambda: list_states(pool.router) == ["ready", "ready"], "the pause has ended", 30)
    assert_idle(writer, reader)


def list_states(router):
    return [each["state"] for each in call(router.url, "ListInstances")["instances"]]


@pytest.mark.extended
@pytest.mark.healthy_fleet
def test_data_parallel_server_with_its_own_sidecar_serves_beside_fixed_roles(reference, tmp_path, model):
    with Servers(tmp_path, model) as servers:
        router = servers.start_router("router", f"--admin-key={ADMIN_KEY}")
        options = {"router": router, **servers.audit_options}
        sidecar = json.dumps({"directory": router.directory, "node": "plain"})
        flags = "--dp-size=2", "--chunked-prefill-size=128"
        plain = servers.start_instance(
            "plain", "both", *flags, is_managed=True, KVFERRY_SIDECAR=sidecar, SGLANG_CPU_OMP_THREADS_BIND="0|1", **options
        )
        pair = [servers.start_instance(role, role, **options) for role in ("prefill", "decode")]
        servers.verify_fleet(plain, *pair)
        wait_for_instances(router, plain, *pair)
        assert not router.get("/ready").json()["incompatible"]
        expected = read_tokens(reference.wait().generate(PROMPTS))
        assert generate_all(router, PROMPTS) == expected
        assert router.sum_metric("kvferry_request_retries_total") == 0
        assert 0 < router.sum_metric("kvferry_handoffs_total") < len(PROMPTS)
        checks = ("hand-off", "load", "turn", "failover")
        check_passes(router.url, checks, select(*checks))

        pair[0].kill()
        wait_until(lambda: not router.get("/ready").json()["prefill"].get(pair[0].url), "the prefill instance is gone")
        assert router.get("/ready").status_code == 200
        for rank in (1, 1, 0):
            prompt = draw_prompt(f"rank {next(rooms)}", 4 * PAGE_SIZE)
            plain.generate(prompt, 1, routed_dp_rank=rank).raise_for_status()
            wait_until(lambda prompt=prompt: count_mirrored(router, prompt) == 4, "the router has the prefix", 30)
            wait_until_seen_idle(router)
            details = router.generate([*prompt, 1], 1).json()["meta_info"]
            assert (details["dp_rank"], details["cached_tokens"]) == (rank, len(prompt))


def test_verify_locates_a_flipped_bit_in_kv_from_the_store(pool):
    with pool.servers.planting(when="loaded", kind="bit", layer=1, block=2):
        faults = find_faults(pool.router.url, "memory")
    assert {place[1:] for place in faults} == {(0, "layer 1", 2, "store")}


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["recurrent states", "windows on two ranks", "drafter", "two stages"])
def test_verify_passes_on_other_kinds_of_server(kind, tmp_path, model):
    flags = ["--chunked-prefill-size=64"]
    options = {"overlaps": True}
    if kind == "recurrent states":
        model = tiny_qwen3_5(tmp_path / "model")
        flags.append("--disable-radix-cache")  # On a CPU, SGLang caches such prefixes only with one token per page.
        options["SGLANG_MAMBA_CONV_DTYPE"] = "float32"
    elif kind == "windows on two ranks":
        model = tiny_gemma3(tmp_path / "model")
        options["tp_size"] = 2
    elif kind == "drafter":
        flags += build_eagle_flags(tmp_path)
        options = {}
    else:
        options = {"pp_size": 2}
    with Servers(tmp_path, model) as servers:
        router = servers.start_router("router", f"--admin-key={ADMIN_KEY}")
        wait_for_instances(router, servers.start_instance("s", "both", *flags, router=router, **options, **servers.audit_options))
        check_passes(router.url, ("load", "failover"), select("load", "failover"))


def test_router_expects_a_server_to_load_a_prefix_from_anothers_store(pool):
    prompt = draw_prompt("expected", 23 * PAGE_SIZE)
    pool.router.generate(prompt, 1).raise_for_status()
    wait_until(lambda: count_mirrored(pool.router, prompt) == 23, "the router has the prefix", 30)
    pool.router.generate([*prompt, 1], 1).raise_for_status()

    def find_request():
        requests = call(pool.router.url, "ListRequests")["requests"]
        return next((each for each in requests if int(each["numPromptTokens"]) == len(prompt) + 1), None)

    request = wait_until(find_request, "the router lists the request", 30)
    options = call(pool.router.url, "ExplainRequest", requestId=request["id"])["request"]["routing"]["options"]
    holder, other = sorted(options, key=lambda each: each["fetchSource"])
    assert other["fetchSource"] == holder["prefill"]
    assert int(other["numUncachedTokens"]) <= PAGE_SIZE
