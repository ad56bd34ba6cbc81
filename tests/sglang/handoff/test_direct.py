"""Hand-offs over the real NIXL library on host memory, and the pages that a frozen source may still write."""

import os
import random
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.fakes.freezing import frozen
from tests.sglang.support.checks import (
    NIXL,
    PAGE_BYTES,
    PROMPTS,
    Pair,
    assert_idle,
    count_nixl_bytes,
    count_pages,
    count_sent_bytes,
    generate_all,
    generate_with_retraction,
    open_room,
    read_tokens,
    rooms,
    wait_for_handoff,
)
from tests.sglang.support.servers import PAGE_SIZE, wait_until

ABORTED = PROMPTS[0]
_rng = random.Random(1)
REFILL = [_rng.choices(range(256), k=300) for _ in range(16)]  # More tokens than the decode cache holds.


@pytest.fixture(scope="module")
def direct(servers):
    """A TP2 pair, an ``other`` prefill instance with TP1, and a single server's tokens.

    SGLang's own settings ask the decode instance to free a failed request's pages at once, which kvferry must overrule.
    """
    eager = "SGLANG_DISAGGREGATION_DEFERRED_DECODE_KV_RELEASE"
    single = servers.start_sglang("single")
    prefill = servers.start_instance("prefill", "prefill", tp_size=2, **NIXL)
    other = servers.start_instance("other", "prefill", "--chunked-prefill-size=128", **NIXL)
    options = NIXL | {eager: "0", f"{eager}_TIMEOUT": "0.1"}
    decode = servers.start_instance("decode", "decode", "--disaggregation-decode-enable-radix-cache", tp_size=2, **options)
    servers.verify_fleet(prefill, other, decode)
    expected, refill = (read_tokens(single.wait().generate(prompts)) for prompts in (PROMPTS[:8], REFILL))
    prefix = read_tokens(single.generate(PROMPTS[-2]))
    long = read_tokens(single.generate(PROMPTS[4], 40))
    single.kill()
    return SimpleNamespace(
        prefill=prefill.wait(),
        other=other.wait(),
        decode=decode.wait(),
        expected=expected,
        refill=refill,
        prefix=prefix,
        long=long,
    )


@pytest.fixture(autouse=True)
def _empty_the_cache(direct):
    assert_idle(direct.decode)
    direct.decode.post("/flush_cache?timeout=60").raise_for_status()


def read_load(instance):
    [load] = instance.get("/v1/loads").json()["loads"]
    return load | load["disaggregation"]


def find_rank(instance, rank):
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):  # The process has exited.
            pid = int(path.parent.name)
            if os.getpgid(pid) == instance.process.pid and f"scheduler_TP{rank}".encode() in path.read_bytes():
                return pid
    raise AssertionError(f"there is no rank {rank}")


def list_connections(pid):
    """Return the number of unread bytes in each TCP socket of a process, by its local and remote address."""
    files = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):  # It has been closed.
            files.add(str(descriptor.readlink()))
    rows = [line.split() for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]]
    return {(row[1], row[2]): int(row[4].partition(":")[2], 16) for row in rows if f"socket:[{row[9]}]" in files}


def has_unread_bytes(pid, sender):
    unread = list_connections(pid)
    return any(unread.get((remote, local)) for local, remote in list_connections(sender))


@contextmanager
def aborted_mid_read(direct):
    """Abort a request while prefill rank 1 is frozen and owes its KV. Rank 0 delivers, so only one decode rank has a hold."""
    prefill = direct.prefill
    decode = direct.decode
    assert read_tokens(Pair(prefill, decode).generate(PROMPTS[2])) == direct.expected[2]  # The pair verifies its path.
    source = find_rank(prefill, 1)
    reader = find_rank(decode, 1)
    fields = open_room(prefill) | {"cache_salt": str(next(rooms))}
    with ThreadPoolExecutor() as pool:
        response = pool.submit(decode.generate, ABORTED, **fields)
        wait_until(lambda: read_load(decode)["decode_transfer_queue_reqs"], "the pages are allocated")
        decode.post("/slow_down", forward_sleep_time=None).raise_for_status()  # Both ranks have got that far.
        with frozen(reader):
            pool.submit(prefill.generate, ABORTED, **fields)
            wait_until(lambda: read_load(prefill)["prefill_inflight_queue_reqs"], "the KV is offered")
            prefill.post("/slow_down", forward_sleep_time=None).raise_for_status()
            with frozen(source):
                os.kill(reader, signal.SIGCONT)
                wait_until(lambda: has_unread_bytes(source, reader), "the read is posted")
                decode.post("/abort_request", abort_all=True).raise_for_status()
                assert "abort" in response.result(60).text.lower()
                yield
    assert_idle(prefill)


@pytest.mark.parametrize("source", ["prefill", "other"], ids=["tp2", "tp1-chunked"])
@pytest.mark.healthy_fleet
def test_handoff_over_nixl_gives_the_tokens_of_a_single_server(direct, source):
    prefill = getattr(direct, source)
    sent = count_sent_bytes(prefill)
    by_nixl = count_nixl_bytes(prefill)
    assert generate_all(Pair(prefill, direct.decode), PROMPTS[:8]) == direct.expected
    assert_idle(prefill, direct.decode)
    wait_until(lambda: count_nixl_bytes(prefill) - by_nixl >= count_pages(PROMPTS[:8]) * PAGE_BYTES, "NIXL is reported", 30)
    assert count_sent_bytes(prefill) - sent == count_nixl_bytes(prefill) - by_nixl


def test_prompt_that_decode_has_fully_cached_gives_the_same_tokens(direct):
    pair = Pair(direct.prefill, direct.decode)
    assert read_tokens(pair.generate(PROMPTS[0])) == direct.expected[0]
    assert read_tokens(pair.generate(PROMPTS[-2])) == direct.prefix


def test_aborted_nixl_read_that_completes_late_corrupts_no_other_request(direct):
    pair = Pair(direct.other, direct.decode)
    with aborted_mid_read(direct):
        assert [read_tokens(pair.generate(prompt)) for prompt in REFILL] == direct.refill
    assert_idle(direct.decode)
    # The latest prompts fill the radix cache, so they now decode from every page that the aborted request did not hold.
    assert [read_tokens(pair.generate(prompt)) for prompt in reversed(REFILL)] == direct.refill[::-1]
    wait_for_handoff(direct.prefill, direct.decode)
    assert read_tokens(Pair(direct.prefill, direct.decode).generate(ABORTED)) == direct.expected[0]


def test_pages_of_a_stalled_nixl_read_stay_reserved_through_flush_memory_release_and_retraction(direct):
    decode = direct.decode
    with aborted_mid_read(direct):
        assert not decode.post("/flush_cache").is_success
        assert "Memory was not released" in decode.post("/release_memory_occupation", tags=["kv_cache"]).text
        assert read_tokens(generate_with_retraction(direct.other, decode, PROMPTS[4], 40)) == direct.long
        decode.get("/health_generate").raise_for_status()
        held = count_pages([ABORTED]) * PAGE_SIZE
        wait_until(lambda: read_load(decode)["num_used_tokens"] == held, "only the held pages are in use", 30)
        decode.post("/pause_generation", mode="retract").raise_for_status()
    try:
        decode.post("/flush_cache?timeout=60").raise_for_status()  # The hold ends during the pause.
    finally:
        decode.post("/continue_generation")
    assert_idle(decode)
    wait_for_handoff(direct.prefill, decode)


@pytest.mark.parametrize("side", ["prefill", "decode"])
def test_nixl_handoffs_work_after_kv_memory_is_released_and_resumed(direct, side):
    prefill = direct.prefill
    pair = Pair(direct.prefill, direct.decode)
    assert read_tokens(pair.generate(PROMPTS[3])) == direct.expected[3]
    assert_idle(prefill, direct.decode)
    for step in "release", "resume":
        getattr(direct, side).post(f"/{step}_memory_occupation", tags=["kv_cache"]).raise_for_status()
    sent = count_nixl_bytes(prefill)
    assert read_tokens(pair.generate(PROMPTS[0])) == direct.expected[0]
    wait_until(lambda: count_nixl_bytes(prefill) - sent >= count_pages(PROMPTS[:1]) * PAGE_BYTES, "NIXL is reported", 30)
