"""What can happen to a sequence besides tokens: waiting, cancelling, refusal, defects, a daemon that goes. No block is lost."""

from __future__ import annotations

import math
import random
import threading
import time
from collections.abc import Callable, Sequence

import numpy as np
import pytest

from kvferry.common.protocol.generation import SamplingParams, Token, WorkerLoad
from kvferry.errors import (
    CancelledByCallerError,
    ConfigError,
    InternalError,
    InvalidRequestError,
    PeerUnavailableError,
)
from kvferry.handoff import PagesReady
from kvferry.types import BlockId, OwnerId, RequestId, decode_owner, prefill_owner
from kvferry.workers.reference.engine import EngineLimits
from kvferry.workers.reference.kv_cache import KvCache
from tests.support.tiny_models import VOCAB_SIZE
from tests.workers.reference.conftest import Pair
from tests.workers.reference.engine_rig import Blocks, Recorder, Rig, generate, prompt_of

LONG = SamplingParams(max_tokens=200, ignore_eos=True)


def prefill_of(name: str) -> OwnerId:
    return prefill_owner(RequestId(name))


def decode_of(name: str) -> OwnerId:
    return decode_owner(RequestId(name))


def filled(rig: Rig, name: str, prompt: Sequence[int], params: SamplingParams) -> tuple[Recorder, tuple[BlockId, ...]]:
    """Start decoding a prompt whose KV was computed elsewhere, in blocks of the same size."""
    elsewhere = Rig(rig.model, block_tokens=rig.layout.block_tokens)
    first = elsewhere.prefill(name, prompt, params)
    elsewhere.run()
    held = rig.hold(name, prompt).blocks
    rig.tokens[:, :, list(held)] = elsewhere.tokens[:, :, list(first.blocks)]
    return rig.decode(name, prompt, first.ids, params, held), held


def test_cancelling_after_any_number_of_steps_frees_all_blocks(llama: Pair, rng: random.Random) -> None:
    rig = Rig(llama.paged, block_tokens=4, blocks=24, chunk_tokens=7, max_sequences=3)
    for steps in range(16):
        names = [f"{steps}-{i}" for i in range(4)]
        decodes = {name: filled(rig, name, prompt_of(rng, rng.randint(5, 16)), LONG)[0] for name in names[:2]}
        prefills = {name: rig.prefill(name, prompt_of(rng, rng.randint(5, 30)), LONG) for name in names[2:]}
        for _ in range(steps):
            rig.engine.step()
            rig.engine.check_invariants()
            rig.clock.advance(0.01)
        through = {name for name, heard in (decodes | prefills).items() if heard.over or (name in prefills and heard.tokens)}
        for name in names:
            rig.cancel(prefill_of(name))
            rig.cancel(decode_of(name))
            rig.cancel(decode_of(name))
        rig.engine.step()
        assert rig.blocks.free == rig.layout.blocks
        for name, heard in (decodes | prefills).items():
            assert (name in through) != isinstance(heard.error, CancelledByCallerError)
        assert not rig.engine.step()
        assert rig.engine.load() == WorkerLoad(0, 0)


def test_forward_pass_stops_at_the_next_layer_when_its_only_sequence_is_cancelled(llama: Pair, rng: random.Random) -> None:
    rig = Rig(llama.paged, chunk_tokens=10)

    class Fickle(Recorder):
        def on_pages(self, pages: PagesReady) -> None:
            super().on_pages(pages)
            if pages.first_token == 10 and pages.first_layer == 1:
                rig.cancel(prefill_of("a"))

    heard = rig.prefill("a", prompt_of(rng, 50), LONG, Fickle())
    rig.run()
    assert isinstance(heard.error, CancelledByCallerError)
    assert [pages.first_layer for pages in heard.pages if pages.first_token == 10] == [0, 1], "layer 2 was not written"
    assert max(pages.first_token for pages in heard.pages) == 10
    assert rig.blocks.free == rig.layout.blocks


def test_forward_pass_continues_for_the_other_sequences_when_one_is_cancelled(llama: Pair, rng: random.Random) -> None:
    rig = Rig(llama.paged, chunk_tokens=60)

    class Fickle(Recorder):
        def on_pages(self, pages: PagesReady) -> None:
            super().on_pages(pages)
            rig.cancel(prefill_of("a"))

    heard = rig.prefill("a", prompt_of(rng, 20), LONG, Fickle())
    prompt = prompt_of(rng, 30)
    other = rig.prefill("b", prompt, LONG)
    rig.run()
    assert len(heard.tokens) == 1, "the step went on, with its part in it"
    assert [(pages.first_layer, pages.tokens) for pages in other.pages] == [(layer, 30) for layer in range(rig.layout.layers)]
    reference = Rig(llama.paged)
    expected = reference.prefill("b", prompt, LONG)
    reference.run()
    assert other.ids == expected.ids


def test_waiting_prefills_get_kv_blocks_in_arrival_order_even_if_a_later_one_would_fit(llama: Pair, rng: random.Random) -> None:
    rig = Rig(llama.paged, block_tokens=8, blocks=6)
    first = rig.prefill("first", prompt_of(rng, 30), LONG)
    second = rig.prefill("second", prompt_of(rng, 24), LONG)
    third = rig.prefill("third", prompt_of(rng, 8), LONG)  # would fit, but it is not its turn
    rig.run()
    assert first.tokens
    assert not second.tokens
    assert not third.tokens
    assert rig.engine.load() == WorkerLoad(running=0, waiting=2)
    rig.cancel(prefill_of("first"))
    rig.run()
    assert second.tokens
    assert third.tokens
    assert not second.error


def test_prefill_that_waits_for_kv_blocks_retries_after_a_delay_and_gets_those_freed_meanwhile(
    llama: Pair, rng: random.Random
) -> None:
    rig = Rig(llama.paged, block_tokens=8, blocks=4)
    grant = rig.hold("elsewhere", prompt_of(rng, 20))
    heard = rig.prefill("a", prompt_of(rng, 30), LONG)
    assert grant.blocks
    rig.engine.step()
    rig.blocks.release(decode_of("elsewhere"))
    rig.engine.step()
    assert not heard.tokens, "it asks again only after a pause"
    rig.clock.advance(0.06)
    rig.run()
    rig.engine.step()
    assert heard.tokens


def test_a_sequence_that_outgrows_the_pool_is_refused(llama: Pair, rng: random.Random) -> None:
    rig = Rig(llama.paged, block_tokens=4, blocks=6)
    prompt = prompt_of(rng, 10)
    heard, _ = filled(rig, "a", prompt, LONG)
    rig.run()
    assert isinstance(heard.error, InvalidRequestError), "no use trying it again"
    assert heard.error.field == "max_tokens"
    assert rig.blocks.free == 6
    # 6 blocks hold 24 tokens: the prompt, and 14 of the answer, whose first one prefill gave and whose last is not written.
    assert heard.ids == generate(llama.plain, prompt, 15, eos=[-1])[1:]


def test_only_running_sequence_waits_instead_of_failing_while_the_blocks_it_needs_are_reserved_elsewhere(
    llama: Pair, rng: random.Random
) -> None:
    rig = Rig(llama.paged, block_tokens=4, blocks=8)
    prompt = prompt_of(rng, 10)
    rig.hold("a grant", prompt_of(rng, 16))
    params = SamplingParams(max_tokens=20, ignore_eos=True)
    heard, _ = filled(rig, "a", prompt, params)
    rig.run()
    assert heard.error is None
    assert rig.engine.load() == WorkerLoad(running=0, waiting=1)
    assert rig.blocks.free == 4, "what it held may be just what the others lack"
    rig.blocks.release(decode_of("a grant"))
    rig.clock.advance(1)
    rig.run()
    assert heard.ids == generate(llama.plain, prompt, 20, eos=[-1])[1:]
    assert rig.blocks.free == 8


def test_a_preempted_sequence_can_be_cancelled(llama: Pair, rng: random.Random) -> None:
    rig = Rig(llama.paged, block_tokens=4, blocks=8)
    old, _ = filled(rig, "old", prompt_of(rng, 10), SamplingParams(max_tokens=12, ignore_eos=True))
    young, _ = filled(rig, "young", prompt_of(rng, 10), LONG)
    while not (young.tokens and rig.engine.load().waiting):
        assert rig.engine.step()
    rig.cancel(decode_of("young"))
    rig.run()
    assert isinstance(young.error, CancelledByCallerError)
    assert len(old.tokens) == 11
    assert rig.blocks.free == 8


def test_slow_kv_restore_for_one_request_does_not_block_other_requests(llama: Pair, rng: random.Random) -> None:
    rig = Rig(llama.paged, block_tokens=4)
    prompt = prompt_of(rng, 10)
    running, _ = filled(rig, "running", prompt, SamplingParams(max_tokens=6, ignore_eos=True))
    rig.blocks.slow = {prefill_of("slow")}
    slow_prompt = prompt_of(rng, 20)
    slow = rig.prefill("slow", slow_prompt, LONG)
    behind = rig.prefill("behind", prompt_of(rng, 8), LONG)
    rig.run()
    assert running.ids == generate(llama.plain, prompt, 6, eos=[-1])[1:]
    assert behind.tokens
    assert not slow.tokens
    assert rig.engine.load() == WorkerLoad(running=0, waiting=1)
    rig.blocks.answer(prefill_of("slow"))
    rig.engine.step()
    assert slow.ids == generate(llama.plain, slow_prompt, 1, eos=[-1]), "placed at the next step"


def test_engine_has_at_most_four_block_allocations_pending_at_the_sidecar(llama: Pair, rng: random.Random) -> None:
    rig = Rig(llama.paged, block_tokens=4)
    owners = [prefill_of(str(number)) for number in range(6)]
    rig.blocks.slow = set(owners)
    heard = [rig.prefill(str(number), prompt_of(rng, 8), LONG) for number in range(6)]
    rig.run()
    assert list(rig.blocks.asking) == owners[:4]
    rig.cancel(owners[0])
    rig.run()
    assert list(rig.blocks.asking) == owners[:4], "the daemon is still busy with what nobody wants any more"
    for owner in owners:
        rig.blocks.answer(owner)
        rig.run()
    assert [bool(one.tokens) for one in heard] == [False] + [True] * 5


def test_new_request_does_not_overtake_one_that_is_waiting_for_free_blocks(llama: Pair, rng: random.Random) -> None:
    rig = Rig(llama.paged, block_tokens=4, blocks=6)
    rig.blocks.slow = {prefill_of("large")}
    large = rig.prefill("large", prompt_of(rng, 20), LONG)
    small = rig.prefill("small", prompt_of(rng, 8), LONG)
    rig.run()
    assert small.tokens
    next_one = rig.prefill("next", prompt_of(rng, 8), LONG)
    rig.blocks.answer(prefill_of("large"))
    rig.engine.step()
    assert not rig.blocks.asking, "it asks again only after a pause"
    assert not next_one.tokens
    rig.clock.advance(0.06)
    rig.run()
    assert list(rig.blocks.asking) == [prefill_of("large")]
    assert not next_one.tokens
    rig.cancel(prefill_of("small"))
    rig.run()
    assert not next_one.tokens, "what is free now is for the large one"
    rig.blocks.answer(prefill_of("large"))
    rig.run()
    assert large.tokens
    assert not next_one.tokens
    rig.cancel(prefill_of("large"))
    rig.run()
    assert next_one.tokens


def test_blocks_that_arrive_after_a_cancellation_are_released(llama: Pair, rng: random.Random) -> None:
    rig = Rig(llama.paged)
    rig.blocks.slow = {prefill_of("a")}
    heard = rig.prefill("a", prompt_of(rng, 20), LONG)
    rig.run()
    rig.cancel(prefill_of("a"))
    rig.run()
    assert isinstance(heard.error, CancelledByCallerError), "it need not wait for the answer"
    again = rig.prefill("a", prompt_of(rng, 20), LONG)
    rig.run()
    assert isinstance(again.error, InvalidRequestError), "the late answer would be taken for its own"
    rig.blocks.answer(prefill_of("a"))
    assert rig.blocks.free < rig.layout.blocks
    rig.run()
    assert rig.blocks.free == rig.layout.blocks
    assert rig.engine.load() == WorkerLoad(0, 0)


def test_preempted_sequence_is_restored_while_others_run(llama: Pair, rng: random.Random) -> None:
    rig = Rig(llama.paged, block_tokens=4, blocks=8)
    prompts = {name: prompt_of(rng, 10) for name in ("old", "young")}
    old, _ = filled(rig, "old", prompts["old"], SamplingParams(max_tokens=12, ignore_eos=True))
    young, _ = filled(rig, "young", prompts["young"], SamplingParams(max_tokens=12, ignore_eos=True))
    rig.blocks.slow = {decode_of("young")}
    rig.run()
    assert old.ids == generate(llama.plain, prompts["old"], 12, eos=[-1])[1:]
    assert len(young.tokens) < 11
    while rig.blocks.asking:
        rig.blocks.answer(decode_of("young"))
        rig.clock.advance(0.06)
        rig.run()
    assert young.ids == generate(llama.plain, prompts["young"], 12, eos=[-1])[1:]
    assert rig.blocks.free == 8


def test_sidecar_loss_fails_the_sequences_that_wait_for_blocks(llama: Pair, rng: random.Random) -> None:
    rig = Rig(llama.paged)
    fresh = Rig(llama.paged)
    rig.blocks.slow = {prefill_of(name) for name in "abc"}
    heard = {name: rig.prefill(name, prompt_of(rng, 20), LONG) for name in "abc"}
    rig.run()
    rig.blocks.broken = PeerUnavailableError("the daemon is gone")
    rig.blocks.answer(prefill_of("a"))
    rig.run()
    assert heard["a"].error is rig.blocks.broken
    rig.engine.fail_all(rig.blocks.broken)
    rig.run()
    assert heard["b"].error is rig.blocks.broken
    rig.blocks.answer(prefill_of("b"))  # as its channel is closed
    rig.engine.replace(KvCache(fresh.layout, fresh.arena), fresh.blocks)
    again = rig.prefill("c", prompt_of(rng, 20), LONG)
    rig.run()
    assert again.tokens, "what the old daemon still owed is forgotten"
    rig.blocks.answer(prefill_of("c"))
    rig.run()
    assert fresh.blocks.pool.blocks_of(prefill_of("c")) == again.blocks, "a late answer of the old one changes nothing"


@pytest.mark.parametrize(
    ("prompt", "params", "field"),
    [
        ([], LONG, "token_ids"),
        ([1] * 64, LONG, "token_ids"),
        ([1] * 47, LONG, "token_ids"),
        ([1, VOCAB_SIZE], LONG, "token_ids"),
        ([1, -1], LONG, "token_ids"),
        ([1], SamplingParams(max_tokens=0), "max_tokens"),
        ([1], SamplingParams(temperature=-0.5), "temperature"),
        ([1], SamplingParams(temperature=math.nan), "temperature"),
        ([1], SamplingParams(temperature=math.inf), "temperature"),
        ([1], SamplingParams(top_p=0.0), "top_p"),
        ([1], SamplingParams(top_p=1.5), "top_p"),
    ],
)
def test_request_that_can_never_be_served_is_refused_at_once(
    prompt: list[int], params: SamplingParams, field: str, llama: Pair, rng: random.Random
) -> None:
    rig = Rig(llama.paged, block_tokens=8, blocks=5, context=64)  # 40 tokens of blocks, 64 of context
    busy = rig.prefill("busy", prompt_of(rng, 40), SamplingParams())
    rig.run()
    heard = rig.prefill("a", prompt, params)
    rig.engine.step()
    assert isinstance(heard.error, InvalidRequestError)
    assert heard.error.field == field
    assert busy.tokens
    rig.cancel(prefill_of("busy"))
    rig.run()
    assert rig.blocks.free == 5


def test_decode_request_with_a_wrong_block_or_output_token_count_is_refused_and_its_blocks_freed(llama: Pair) -> None:
    rig = Rig(llama.paged, block_tokens=8)
    prompt = list(range(20))
    few = rig.decode("few", prompt, [1], LONG, rig.hold("few", prompt).blocks[:2])
    none = rig.decode("none", prompt, [], LONG, rig.hold("none", prompt).blocks)
    done = rig.decode("done", prompt, [1, 2], SamplingParams(max_tokens=2), rig.hold("done", prompt).blocks)
    rig.run()
    assert [type(heard.error) for heard in (few, none, done)] == [InvalidRequestError] * 3
    assert rig.blocks.free == rig.layout.blocks


def test_prefill_with_a_duplicate_request_id_is_refused_and_the_first_keeps_its_blocks(llama: Pair) -> None:
    rig = Rig(llama.paged)
    first = rig.prefill("a", [1, 2, 3], LONG)
    second = rig.prefill("a", [1, 2, 3], LONG)
    rig.run()
    assert first.tokens
    assert isinstance(second.error, InvalidRequestError)
    assert rig.blocks.pool.blocks_of(prefill_of("a")) == first.blocks


class OneBroken(Recorder):
    """Fails to take a token."""

    def on_token(self, token: Token, cached_tokens: int) -> None:
        raise RuntimeError("not today")


class AllBroken(Recorder):
    """Fails in the middle of the forward pass, which is everybody's."""

    def on_pages(self, pages: PagesReady) -> None:
        raise RuntimeError("not today")


@pytest.mark.parametrize("listener", [OneBroken, AllBroken])
def test_error_in_a_step_ends_only_its_own_sequences(
    listener: type[Recorder], llama: Pair, rng: random.Random, caplog: pytest.LogCaptureFixture
) -> None:
    rig = Rig(llama.paged, chunk_tokens=16)
    before = rig.prefill("before", prompt_of(rng, 8), LONG)
    rig.run()
    broken = rig.prefill("broken", prompt_of(rng, 8), LONG, listener())
    beside = rig.prefill("beside", prompt_of(rng, 8), LONG)
    after = rig.prefill("after", prompt_of(rng, 8), LONG)
    rig.run()
    assert isinstance(broken.error, InternalError)
    assert "not today" in str(broken.error)
    assert "not today" in caplog.text
    assert before.error is None
    assert bool(beside.tokens) == (listener is OneBroken)
    assert isinstance(beside.error, InternalError) == (listener is AllBroken)
    assert after.tokens
    holding = {prefill_of("before"), prefill_of("after")} | ({prefill_of("beside")} if beside.tokens else set())
    assert set(rig.blocks.pool.owners()) == holding
    rig.engine.check_invariants()


def test_nan_in_one_sequences_kv_fails_only_that_sequence(llama: Pair, rng: random.Random) -> None:
    rig = Rig(llama.paged)
    prompt = prompt_of(rng, 10)
    fine, _ = filled(rig, "fine", prompt, SamplingParams(max_tokens=8, ignore_eos=True))
    other, held = filled(rig, "other", prompt_of(rng, 10), SamplingParams(temperature=1, max_tokens=8))
    rig.tokens[:, :, held[0]] = np.nan
    rig.run()
    assert isinstance(other.error, InternalError)
    assert fine.ids == generate(llama.plain, prompt, 8, eos=[-1])[1:]
    assert rig.blocks.free == rig.layout.blocks


@pytest.mark.parametrize("steps", [0, 1, 3])
@pytest.mark.parametrize("broken", [PeerUnavailableError("the daemon is gone"), RuntimeError("the channel is closed")])
def test_engine_fails_all_requests_when_its_sidecar_is_lost_and_recovers_with_a_new_kv_cache(
    broken: Exception, steps: int, llama: Pair, rng: random.Random
) -> None:
    rig = Rig(llama.paged, block_tokens=4, chunk_tokens=7)
    decoding, _ = filled(rig, "d", prompt_of(rng, 9), LONG)
    prefilling = rig.prefill("p", prompt_of(rng, 30), LONG)
    for _ in range(steps):
        rig.engine.step()
    gone = PeerUnavailableError("the daemon is gone")
    rig.blocks.broken = broken
    ended = rig.engine.fail_all(gone)
    assert not ended.done(), "a step may be writing"
    rig.engine.step()
    assert ended.done()
    assert decoding.error is gone
    assert prefilling.error is gone
    unlucky = rig.prefill("u", prompt_of(rng, 9), LONG)
    rig.run()
    assert isinstance(unlucky.error, PeerUnavailableError if isinstance(broken, PeerUnavailableError) else InternalError)

    fresh = Rig(llama.paged, block_tokens=4, seed=9)
    rig.engine.replace(KvCache(fresh.layout, fresh.arena), fresh.blocks)
    prompt = prompt_of(rng, 20)
    heard = rig.prefill("again", prompt, LONG)
    rig.run()
    assert heard.ids == generate(llama.plain, prompt, 1, eos=[-1])
    assert len(fresh.blocks.pool.blocks_of(prefill_of("again"))) == 5


def test_replacing_the_kv_cache_memory_fails_the_sequences_that_are_still_running(llama: Pair, rng: random.Random) -> None:
    rig = Rig(llama.paged)
    fresh = Rig(llama.paged)
    answered = rig.prefill("answered", prompt_of(rng, 8), LONG)
    rig.run()
    decoding, _ = filled(rig, "d", prompt_of(rng, 9), LONG)
    rig.engine.step()
    rig.engine.replace(KvCache(fresh.layout, fresh.arena), fresh.blocks)
    rig.run()
    assert isinstance(decoding.error, PeerUnavailableError)
    assert answered.error is None
    assert fresh.blocks.free == fresh.layout.blocks


def test_failure_to_cache_blocks_does_not_fail_the_request(
    llama: Pair, rng: random.Random, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(self: Blocks, *_: object) -> None:
        raise PeerUnavailableError("too late")

    monkeypatch.setattr(Blocks, "seal", refuse)
    rig = Rig(llama.paged)
    prompt = prompt_of(rng, 20)
    heard, _ = filled(rig, "a", prompt, SamplingParams(max_tokens=12, ignore_eos=True))
    rig.run()
    assert heard.ids == generate(llama.plain, prompt, 12, eos=[-1])[1:]
    assert heard.error is None


def test_error_after_a_response_does_not_affect_the_finished_sequence(
    llama: Pair, rng: random.Random, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(self: Blocks, *_: object) -> None:
        raise RuntimeError("not today")

    rig = Rig(llama.paged, chunk_tokens=30)
    monkeypatch.setattr(Blocks, "seal", fail)
    answered = rig.prefill("answered", prompt_of(rng, 20), LONG)
    unanswered = rig.prefill("unanswered", prompt_of(rng, 20), LONG)
    rig.run()
    assert answered.tokens
    assert answered.error is None
    assert isinstance(unanswered.error, InternalError)
    assert rig.blocks.pool.owners() == (prefill_of("answered"),), "its pages may be on their way"


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.002)  # another thread's progress cannot be advanced from here


def test_engine_thread_serves_a_request_sleeps_while_idle_and_exits_when_stopped(llama: Pair, rng: random.Random) -> None:
    rig = Rig(llama.paged)
    steps = slept = 0
    step = rig.engine.step
    patience = rig.engine._get_idle_timeout

    def counted() -> bool:
        nonlocal steps
        steps += 1
        return step()

    def about_to_sleep() -> float | None:
        nonlocal slept
        slept = steps
        return patience()

    rig.engine.step = counted  # type: ignore[method-assign]
    rig.engine._get_idle_timeout = about_to_sleep  # type: ignore[method-assign]
    stop = threading.Event()
    thread = threading.Thread(target=rig.engine.run, args=(stop,))
    thread.start()
    try:
        prompt = prompt_of(rng, 20)
        heard = rig.prefill("a", prompt, LONG)
        wait_until(lambda: bool(heard.tokens))
        assert heard.ids == generate(llama.plain, prompt, 1, eos=[-1])
        wait_until(lambda: slept == steps)
        settled = steps
        time.sleep(0.2)
        assert steps == settled, "an idle engine does not step"
        rig.cancel(prefill_of("a"))
        wait_until(lambda: rig.blocks.pool.counts().free == rig.layout.blocks)
    finally:
        stop.set()
        rig.engine.wake()
        thread.join(10)
    assert not thread.is_alive()


def test_reported_worker_load_counts_running_and_waiting_sequences(llama: Pair, rng: random.Random) -> None:
    rig = Rig(llama.paged, chunk_tokens=16)
    rig.prefill("a", prompt_of(rng, 40), LONG)
    rig.prefill("b", prompt_of(rng, 40), LONG)
    assert rig.engine.load() == WorkerLoad(running=0, waiting=2)
    rig.engine.step()
    assert rig.engine.load() == WorkerLoad(running=1, waiting=1)
    rig.run()
    assert rig.engine.load() == WorkerLoad(running=0, waiting=0)


def test_engine_limits_that_would_admit_no_request_are_refused() -> None:
    for chunk_tokens, max_sequences in ((0, 1), (1, 0)):
        with pytest.raises(ConfigError):
            EngineLimits(chunk_tokens=chunk_tokens, max_sequences=max_sequences, context=8)
