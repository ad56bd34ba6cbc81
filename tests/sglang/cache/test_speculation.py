"""EAGLE on real SGLang: a drafter's KV is handed off, stored under keys that cover the next token, found and audited."""

import random
import re
from types import SimpleNamespace

import pytest

from tests.fakes.verify import ADMIN_KEY, audit, call, check_passes, count_stored, get_place
from tests.sglang.support.checks import NIXL, PROMPTS, count_nixl_bytes, flush
from tests.sglang.support.models import build_eagle_flags, fix_draft
from tests.sglang.support.reference import Reference
from tests.sglang.support.servers import PAGE_SIZE, Servers, wait_until

PAIR = ("prefill", "decode")


@pytest.fixture(scope="module")
def eagle(servers):
    flags = build_eagle_flags(servers.directory)
    disk = f"--disk-dir={servers.directory / 'disk'}", "--disk-bytes=64MiB"
    router = servers.start_router("router", f"--admin-key={ADMIN_KEY}")
    options = {"router": router, **servers.audit_options}
    prefill = servers.start_instance(
        "prefill", "prefill", *flags, "--chunked-prefill-size=128", has_store=True, disk=disk, **options
    )
    decode = servers.start_instance("decode", "decode", *flags, **options)
    servers.verify_fleet(prefill, decode)
    return SimpleNamespace(prefill=prefill.wait(), decode=decode.wait(), router=router.wait(), url=router.url)


def draw(seed, length):
    return random.Random(seed).choices(range(256), k=length)


def test_speculative_decoding_gives_the_tokens_of_the_target_model(eagle, model):
    Reference(model, PROMPTS[4:7]).check_pair(eagle.prefill, eagle.decode)


@pytest.mark.healthy_fleet
def test_kvferry_verify_passes_with_speculative_decoding(eagle):
    check_passes(eagle.url, ("hand-off", "speed", "memory", "disk", "load"))


def test_eagle_page_keys_include_the_next_token_and_the_admin_api_finds_and_evicts_the_pages(eagle):
    prompt = draw("stored", 20 * PAGE_SIZE + 5)
    branch = [*prompt[: 20 * PAGE_SIZE], prompt[20 * PAGE_SIZE] ^ 1, 7, 7]
    eagle.prefill.generate(prompt, 1).raise_for_status()
    wait_until(lambda: count_stored(eagle.url, prompt) == 2 * 20, "the prompt is in memory and on disk", 30)
    assert count_stored(eagle.url, branch) == 2 * 19
    for tokens, num_pages in (prompt, 20), (branch, 19):
        flush(eagle.prefill)
        assert eagle.prefill.generate(tokens, 1).json()["meta_info"]["cached_tokens"] == num_pages * PAGE_SIZE
    call(eagle.url, "EvictPrefix", prefix={"token_ids": prompt})
    assert count_stored(eagle.url, prompt) < 2 * 20


@pytest.mark.parametrize(("kind", "layer"), [("draft bit", "draft layer 0"), ("draft inputs", "metadata")])
def test_audit_locates_corruption_in_the_draft_models_kv_and_inputs(servers, eagle, kind, layer):
    with servers.planting(when="received", kind=kind, layer=0, block=2):
        assert get_place(audit(eagle.url, PAIR, draw(kind, 48))) == ("decode", 0, layer, 2, "hand-off")


def test_decode_instance_also_serves_a_wider_prefill_instance_without_a_drafter(eagle, servers, model):
    options = {"router": eagle.router, "tp_size": 2, **servers.audit_options}
    foreign = {"SGLANG_DISAGG_STAGING_BUFFER": "1", "SGLANG_MOONCAKE_CUSTOM_MEM_POOL": "INTRA_NODE_NVLINK"}
    plain = servers.start_instance("wide", "prefill", **options, **foreign).wait()
    try:
        reference = Reference(model, PROMPTS[4:7])
        for prefill in (plain, eagle.prefill):
            reference.check_pair(prefill, eagle.decode)
        wait_until(lambda: eagle.router.get("/ready").json()["whole"], "the router has paired all instances")
        check_passes(eagle.url, ("hand-off", "speed", "memory", "disk", "load"))
        with servers.planting(when="received", kind="bit", layer=1, block=2):
            assert get_place(audit(eagle.url, ("wide", "decode"), draw("wide", 48))) == ("decode", 0, "layer 1", 2, "hand-off")
    finally:
        plain.kill()
        plain.sidecar.kill()


def test_drafter_on_the_prefill_side_only_is_named(eagle, servers):
    plain = servers.start_instance("plain", "decode", router=eagle.router).wait()
    try:
        cause = "--speculative-algorithm: EAGLE drafter here, no draft model there"
        wait_until(lambda: cause in eagle.router.get("/ready").text, "the router names the drafter")
    finally:
        plain.kill()
        plain.sidecar.kill()
        wait_until(lambda: eagle.router.get("/ready").json()["whole"], "the instance has left")


def test_drafter_on_the_decode_side_only_takes_the_direct_path(model, tmp_path):
    with Servers(tmp_path, model) as servers:
        prefill = servers.start_instance("prefill", "prefill", **NIXL)
        decode = servers.start_instance("decode", "decode", *build_eagle_flags(tmp_path), **NIXL)
        Reference(model, PROMPTS[4:7]).check_pair(prefill, decode)
        assert count_nixl_bytes(prefill) > 0


def test_grammar_holds_for_the_token_after_an_accepted_draft(model, tmp_path):
    flags = build_eagle_flags(tmp_path)
    fix_draft(tmp_path, model, "-")
    pattern = "([a-m]{2}-[0-9]-){8}"
    sampling = {"temperature": 0, "max_new_tokens": 64, "regex": pattern}
    with Servers(tmp_path, model) as servers:
        router = servers.start_router("router")
        instances = [servers.start_instance(role, role, *flags, router=router) for role in PAIR]
        for server in (*instances, router):
            server.wait()
        for prompt in PROMPTS[4:7]:
            result = router.post("/generate", input_ids=prompt, sampling_params=sampling).raise_for_status().json()
            assert re.fullmatch(pattern, result["text"])
            assert result["meta_info"]["spec_num_correct_drafts"] >= 8
