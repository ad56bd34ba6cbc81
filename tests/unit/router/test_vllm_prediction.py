"""When a decode server is asked for a prompt that is being computed."""

from __future__ import annotations

import pytest

from kvferry.router.backends.vllm.prediction import Ahead, is_at

PLACE = {
    "remote_engine_id": "e",
    "remote_host": "h",
    "remote_port": 1,
    "remote_other_ranks": [],
    "tp_size": 1,
    "shares_prompts": False,
}
ANSWER = {**PLACE, "remote_request_id": "r", "remote_block_ids": [3]}


def test_a_prompt_is_asked_for_shortly_before_it_is_there() -> None:
    ahead = Ahead()
    for _ in range(30):
        ahead.answered("a", ANSWER, 1000, 0.5)
    assert ahead.seconds("a", 1000) == pytest.approx(0.45)
    assert ahead.seconds("a", 4000) == pytest.approx(1.8)
    for _ in range(8):
        ahead.answered("a", ANSWER, 10, 0.04)
    assert ahead.seconds("a", 4000) == pytest.approx(1.8)
    assert ahead.seconds("a", 100) == 0.0, "to be early costs least"


def test_one_prompt_that_took_long_delays_none_that_are_known() -> None:
    ahead = Ahead()
    for seconds in (0.1, 9.0, 0.1, 0.1):
        ahead.answered("a", ANSWER, 1000, seconds)
    assert ahead.seconds("a", 1000) == pytest.approx(0.05)


def test_long_prompts_are_shared_whatever_comes_between_them() -> None:
    ahead, shares = Ahead(), ANSWER | {"shares_prompts": True}
    assert not ahead.is_shared("a", 10**6)
    for size, seconds in ((9000, 2.0), *[(100, 0.05)] * 20):
        ahead.answered("a", shares, size, seconds)
    for _ in range(9):
        ahead.answered("a", shares | {"remote_tokens": 128}, 9000, 0.1)
    assert ahead.seconds("a", 9000) == pytest.approx(1.95), "a part of one does not tell how long all of it takes"
    assert ahead.is_shared("a", 9000)
    assert not ahead.is_shared("a", 100)
    ahead.answered("a", ANSWER, 9000, 2.0)
    assert not ahead.is_shared("a", 9000), "who is there now computes all of it"


def test_it_is_asked_for_where_its_engine_is_now() -> None:
    ahead = Ahead()
    assert ahead.early("a", "mine") is None
    for engine, port in (("e", 1), ("e", 1), ("e", 1), ("e", 2), ("e", 2), ("other", 2), ("e", 2), ("e", 2)):
        ahead.answered("a", {**ANSWER, "remote_engine_id": engine, "remote_port": port}, 1, 1.0)
    assert ahead.early("a", "mine") is None, "behind one URL there may be several"
    ahead.answered("a", {**ANSWER, "remote_port": 2}, 1, 1.0)
    early = ahead.early("a", "mine")
    assert early is not None
    assert is_at(early, {**ANSWER, "remote_port": 2})
    assert not is_at(early, ANSWER)
    told = {"do_remote_prefill": True, "do_remote_decode": False, "transfer_id": "mine", "remote_request_id": "mine"}
    assert early == {**PLACE, "remote_port": 2, **told, "may_share": False, "remote_prefill_cached_tokens": 0}
    ahead.failed("a")
    assert ahead.early("a", "mine") is None


def test_other_connectors_wait_for_no_prompt() -> None:
    ahead = Ahead()
    for _ in range(9):
        ahead.answered("a", ANSWER, 1, 1.0)
    ahead.answered("a", {"remote_host": "h", "remote_port": 1}, 1, 1.0)
    assert ahead.early("a", "mine") is None
