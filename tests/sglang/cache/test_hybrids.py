"""Hand-offs and HiCache for a sliding-window hybrid with SGLang's default memory pools."""

import asyncio
import contextlib
import random
import re
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np
import pytest

from kvferry.config import Engine
from tests.fakes import cluster
from tests.fakes.agent_streams import ONLY_BYTES, QUESTION, TEXT, Sdks, approximate, build_case, count, summarize
from tests.fakes.failover import Cutter
from tests.fakes.verify import ADMIN_KEY, audit, check_passes, get_place
from tests.sglang.support.checks import NIXL, Pair, assert_idle, count_nixl_bytes, count_sent_bytes, flush, read_tokens
from tests.sglang.support.servers import PAGE_SIZE, Servers, build_hicache_arguments, wait_until
from tests.support.tiny_models import tiny_gemma3

WINDOW = 100
LAYER_PAGE_BYTES = PAGE_SIZE * 2 * 2 * 32 * 4  # K and V, of 2 heads with 32 floats
CHECKSUMS = "--disaggregation-enable-kv-checksum"
_rng = random.Random(0)
PROMPTS = [_rng.choices(range(256), k=length) for length in (400, 1, 16, 17, WINDOW - 1, WINDOW, WINDOW + 1, 128, 129, 257)]
OTHER_FIRST_PAGE = [*range(PAGE_SIZE), *PROMPTS[0][PAGE_SIZE:]]
PROMPTS += [PROMPTS[0][:320], [*PROMPTS[0][:333], 7], OTHER_FIRST_PAGE]
SALT = "single"  # The other tests must not hit what the single server stores.
NUM_STORED = (len(PROMPTS[0]) - 1) // PAGE_SIZE * PAGE_SIZE


def read_hits(body):
    return (body["meta_info"].get("cached_tokens_details") or {}).get("storage", 0)


def generate(server, **fields):
    """Return the tokens for PROMPTS and their log probabilities, which show an error that leaves the top token alone."""
    with ThreadPoolExecutor(6) as pool:
        responses = list(pool.map(partial(server.generate, return_logprob=True, **fields), PROMPTS))
    tokens = list(map(read_tokens, responses))
    return tokens, np.array([[entry[0] for entry in each.json()["meta_info"]["output_token_logprobs"]] for each in responses])


@pytest.fixture(scope="module")
def gemma(tmp_path_factory):
    """A router over a pair, whose prefill instance has small chunks and a small staging pool, and a single server's output.

    That server has stored its pages on ``disk``.
    """
    with Servers(tmp_path_factory.mktemp("run"), tiny_gemma3(tmp_path_factory.mktemp("gemma3"), window=WINDOW)) as servers:
        servers.router = servers.start_router("router", f"--admin-key={ADMIN_KEY}")
        options = {"router": servers.router, **servers.audit_options}
        servers.prefill = servers.start_instance(
            "prefill",
            "prefill",
            CHECKSUMS,
            "--chunked-prefill-size=128",
            has_store=True,
            KVFERRY_STAGING_BYTES="512KiB",
            **options,
        )
        servers.decode = servers.start_instance("decode", "decode", CHECKSUMS, overlaps=True, **options)
        servers.disk = f"--disk-dir={servers.directory / 'disk'}", "--disk-bytes=64MiB"
        sidecar = servers.start_sidecar("single", "--pool-bytes=1MiB", "--store-bytes=32MiB", *servers.disk)
        single = servers.start_sglang("single", *build_hicache_arguments(sidecar.socket_dir)).wait()
        single.generate(PROMPTS[0], cache_salt=SALT)
        flush(single)  # It succeeds only when the pages are stored.
        servers.tokens, servers.logprobs = generate(single, cache_salt="reference")
        single.kill()
        sidecar.process.terminate()  # It first finishes its writes to the disk.
        sidecar.process.wait()
        yield servers


@pytest.fixture(scope="module")
def wide(gemma):
    """A second prefill instance, at TP2, which takes the place of the single server."""
    options = {"router": gemma.router, "has_store": True, "disk": gemma.disk, **gemma.audit_options}
    return gemma.start_instance("wide", "prefill", CHECKSUMS, tp_size=2, **options)


def check_pair(gemma, prefill, decode):
    sent = count_sent_bytes(prefill.wait())
    tokens, logprobs = generate(Pair(prefill, decode.wait()), cache_salt=f"{prefill.url} {decode.url}")  # No store has them.
    assert tokens == gemma.tokens
    np.testing.assert_allclose(logprobs, gemma.logprobs, atol=1e-3)
    assert_idle(prefill, decode)
    assert count_sent_bytes(prefill) > sent


@pytest.mark.sglang_ci
def test_sliding_window_pages_are_handed_off_and_pass_sglangs_checksums(gemma):
    check_pair(gemma, gemma.prefill, gemma.decode)
    assert np.abs(gemma.logprobs[0] - gemma.logprobs[PROMPTS.index(OTHER_FIRST_PAGE)]).max() > 5e-3, (
        "the whole prompt must matter"
    )
    assert "handing off cache groups: kv, swa" in gemma.prefill.log.read_text()
    sent, received = (set(re.findall(r"KV checksum (\d+)", each.log.read_text())) for each in (gemma.prefill, gemma.decode))
    assert len(sent & received) >= len(PROMPTS)
    with gemma.planting(when="received", kind="foreign", layer=1, block=10):
        assert "KV checksum mismatch" in Pair(gemma.prefill, gemma.decode).generate(PROMPTS[0][:200]).text


async def move_stream(gemma, old, new, caplog, *, is_far_behind=False):
    """Move a stream whose client has stopped after 20 events, and return whether its KV went with it.

    The old instance is then ahead by a few tokens, or by more than a page.
    """
    case = build_case(TEXT, 120, prompt=QUESTION * 3, logprobs=1, ignore_eos=True, **ONLY_BYTES)
    source = Cutter(old.wait().url, has_plugin=True, fault="hold")
    target = Cutter(new.wait().url, has_plugin=True)
    async with (
        source.listening(1) as first,
        target.listening(1) as second,
        cluster.serving([], prefill=(gemma.prefill.wait().url,), decode=first + second, engine=Engine.SGLANG) as router,
        contextlib.aclosing(Sdks(router.url)) as sdks,
    ):
        expected = summarize(TEXT, await sdks.read(*case))
        events = []
        record = router.router.cluster.registry.records[second[0]]
        source.cuts = [20]
        target.is_leaving = True
        await cluster.eventually(lambda: not record.is_ready, "only the old instance takes requests", 60)
        old.post("/slow_down", forward_sleep_time=0.1).raise_for_status()
        try:
            reading = asyncio.create_task(sdks.read(*case, events=events))
            await cluster.eventually(lambda: len(events) == 20, "the stream has stopped", 120)
            await cluster.eventually(lambda: source.num_held > 3 * PAGE_SIZE * is_far_behind, "the instance is ahead", 120)
            old.post("/slow_down", forward_sleep_time=0.5).raise_for_status()
            source.is_leaving = True
            target.is_leaving = False
            await cluster.eventually(lambda: len(events) > 20, "the stream has moved", 120)
        finally:
            old.post("/slow_down", forward_sleep_time=None).raise_for_status()
        assert summarize(TEXT, await reading) == approximate(expected)
        assert await count(router, "moved") == 1
    assert_idle(old, new)
    return bool(target.num_offers) and "could not move a request" not in caplog.text


@pytest.mark.sglang_ci
async def test_request_migrates_with_its_sliding_window_kv(gemma, caplog):
    """The router takes the instance for two, which saves starting another."""
    assert await move_stream(gemma, gemma.decode, gemma.decode, caplog)


async def test_request_migrates_with_its_sliding_window_kv_unless_the_window_has_advanced_too_far(gemma, caplog):
    flags = CHECKSUMS, "--disaggregation-decode-enable-radix-cache"
    eager = gemma.start_instance("eager", "decode", *flags, SGLANG_SWA_EVICTION_INTERVAL="1")
    assert await move_stream(gemma, gemma.decode, eager, caplog)
    assert not await move_stream(gemma, eager, gemma.decode, caplog, is_far_behind=True)
    assert "the KV transfer failed" in caplog.text
    eager.kill()


@pytest.mark.healthy_fleet
def test_sliding_window_kv_is_handed_off_between_tp_sizes_and_an_audit_locates_injected_corruption(gemma, wide):
    decode = gemma.start_instance("decode-tp2", "decode", CHECKSUMS, "--disaggregation-decode-enable-radix-cache", tp_size=2)
    gemma.verify_fleet(gemma.prefill, wide, gemma.decode)
    for pair in (wide, gemma.decode), (gemma.prefill, decode), (wide, decode):
        check_pair(gemma, *pair)
    check_passes(gemma.router.wait().url, ("hand-off", "speed", "memory", "disk", "peer", "load"))
    with gemma.planting(when="received", kind="foreign", layer=1, block=10):  # SGLang compares no checksums across sizes.
        answer = audit(gemma.router.url, ("wide", "decode"), PROMPTS[0][::-1][:200])
    assert get_place(answer) == ("decode", 0, "layer 1", 10, "hand-off")


@pytest.mark.healthy_fleet
def test_sliding_window_kv_is_handed_off_without_host_staging(gemma):
    prefill = gemma.start_instance("nixl-prefill", "prefill", "--chunked-prefill-size=128", **NIXL)
    decode = gemma.start_instance("nixl-decode", "decode", overlaps=True, **NIXL)
    gemma.verify_fleet(prefill, decode)
    check_pair(gemma, prefill, decode)
    sent = count_sent_bytes(prefill)
    by_nixl = count_nixl_bytes(prefill)
    assert read_tokens(Pair(prefill, decode).generate(PROMPTS[0], cache_salt="alone")) == gemma.tokens[0]
    num_pages = 2 * len(PROMPTS[0]) // PAGE_SIZE + 5 * -(-WINDOW // PAGE_SIZE)  # of 2 full and 5 sliding-window layers
    wait_until(lambda: count_nixl_bytes(prefill) - by_nixl >= num_pages * LAYER_PAGE_BYTES, "NIXL is reported", 30)
    assert count_sent_bytes(prefill) - sent == count_nixl_bytes(prefill) - by_nixl
    for instance in prefill, decode:
        instance.kill()


def count_hits(gemma, prefill, salt):
    """Compute the long prompt from empty caches, compare with the single server, and return the tokens from the store."""
    flush(prefill.wait())
    body = Pair(prefill, gemma.decode.wait()).generate(PROMPTS[0], return_logprob=True, cache_salt=salt).json()
    assert body["output_ids"] == gemma.tokens[0]
    np.testing.assert_allclose([each[0] for each in body["meta_info"]["output_token_logprobs"]], gemma.logprobs[0], atol=1e-3)
    return read_hits(body)


@pytest.mark.sglang_ci
def test_restarted_and_peer_instances_reuse_kv_that_was_stored_with_different_parallelism(gemma, wide):
    assert count_hits(gemma, wide, SALT) == NUM_STORED  # The single server has left these pages on the disk.
    for seconds in 1.5, 3, 6, 12, 24:  # until the directory lists the blocks; a reader that misses stores the prompt itself
        assert count_hits(gemma, wide, f"after {seconds}") == 0
        time.sleep(seconds)
        if count_hits(gemma, gemma.prefill, f"after {seconds}") == NUM_STORED:
            return
    pytest.fail("the second instance never hit the store")
