"""How released prompts are split into classes, and which reuses the model learns of. Each letter of a prompt is a block."""

import numpy as np
import pytest

from kvferry.kvstore.eviction.adaptive.history import SHAPE, Group, History, _count_repeats
from tests.kvstore.eviction.adaptive.prompts import make_keys

KINDS = ("reused", "extended", "branch", "last", "tail")


class Recorder(History):
    """Lists the fraction and the age of each reuse that the model is given."""

    def __init__(self):
        super().__init__(64)
        self.reuses = []
        self.latest = {}
        self.find_visits = lambda keys: [self.latest.get(key, 0) for key in keys]
        self.model.add_reuse = lambda release, fraction, age: self.reuses.append((fraction, age))

    def release(self, prompt, now, is_hit=True):
        """Return the visits of a prompt that was acquired or stored at ``now``. The pool's clock is 100 s behind."""
        keys = make_keys(prompt)
        groups = []
        first = 0
        for number, num_keys in _count_repeats(self.find_visits(keys)):
            groups.append(Group(not first, number, num_keys, keys[first], first, now - 100, now * is_hit))
            first += num_keys
        visits = self.classify(groups, now, 100)
        numbers = [visit.number for visit in visits for _ in range(visit.num_blocks)]
        self.latest.update(zip(keys, numbers, strict=True))
        return visits


def describe(visits):
    return [(KINDS[np.unravel_index(visit.class_, SHAPE)[0]], visit.num_blocks, visit.num_turns) for visit in visits]


@pytest.mark.parametrize(
    ("prompt", "parts"),
    [
        ("x", [("branch", 1, 0)]),
        ("xy", [("branch", 1, 0), ("last", 1, 0)]),
        ("abcdefgh", [("reused", 8, 1)]),
        ("abcdefghxyz", [("extended", 10, 1), ("last", 1, 1)]),
        ("abcdefxyz", [("extended", 8, 1), ("last", 1, 1)]),
        ("abcdexyz", [("reused", 5, 1), ("branch", 2, 0), ("last", 1, 0)]),
    ],
)
def test_prompt_is_a_next_turn_only_if_it_continues_most_of_an_earlier_one(prompt, parts):
    history = Recorder()
    history.release("abcdefgh", 1)
    visits = history.release(prompt, 11)
    assert describe(visits) == parts
    assert history.find_class(make_keys(prompt)[-1]) == visits[-1].class_


def test_reuse_is_counted_separately_for_a_shared_prefix_and_a_conversation_that_extends_it():
    history = Recorder()
    history.release("abcdefgh", 1)
    history.release("abwxyz", 11)
    assert describe(history.release("abwxyz12", 21)) == [("reused", 2, 2), ("extended", 5, 1), ("last", 1, 1)]


def test_blocks_are_classified_by_turn_count_mean_time_between_turns_and_number_of_new_blocks():
    history = Recorder()
    history.release("abcdefgh", 1)
    history.release("abcdefgh", 5)
    visit, _ = history.release("abcdefghxyz", 30)
    assert visit.pause == pytest.approx(10), "the geometric mean of 4 and 25"
    assert np.unravel_index(visit.class_, SHAPE) == (KINDS.index("extended"), 2, 4, 1)


def test_hit_right_after_a_block_is_restored_does_not_count_as_a_conversation_turn():
    history = Recorder()
    history.release("a", 1)
    assert describe(history.release("a", 1.01)) == [("reused", 1, 0)]
    assert history.reuses == [(1.0, None)]


def test_block_that_is_missed_repeatedly_and_then_stored_again_counts_as_one_reuse():
    history = Recorder()
    history.release("abcde", 1)
    history.count_miss(make_keys("ab"), 0, 11)
    history.count_miss(make_keys("ab"), 0, 12)
    history.count_miss(make_keys("abc"), 0, 13)
    history.release("abcd", 14, is_hit=False)
    assert history.reuses == [(0.5, 10), (0.25, 12), (0.25, 13)]


def test_eviction_falls_back_to_lru_while_clients_do_not_store_missed_blocks_again():
    history = Recorder()
    history.release("a", 1)
    history.release("a", 2)
    assert history.should_follow_lru
    history.release("a", 3, is_hit=False)
    assert not history.should_follow_lru
    history.release("b" * 20, 4)
    history.count_miss(make_keys("b" * 20), 0, 5)
    assert history.should_follow_lru


@pytest.mark.parametrize("is_hit", [True, False])
def test_eviction_falls_back_to_lru_after_many_misses_that_lru_would_have_avoided(is_hit):
    history = Recorder()
    for now in range(1, 7):
        history.release("abcdefghij", now, is_hit=is_hit and now > 2)
    assert history.should_follow_lru != is_hit


def test_reuse_history_tracks_a_client_object_that_spans_several_blocks_as_one_entry():
    history = Recorder()
    history.expect_values()
    assert describe(history.release("abcd", 1)) == [("branch", 4, 0)]
    history.count_miss(make_keys("a"), 0, 11)
    assert describe(history.release("awxyz", 12, is_hit=False)) == [("reused", 5, 1)]
    assert history.reuses == [(1.0, 10)]
    history.release("a", 20)
    assert describe(history.release("awxyz", 20.01)) == [("reused", 5, 2)]


@pytest.mark.parametrize(("length", "num_between", "has_values"), [(2, 0, True), (5, 62, True), (5, 63, False), (1, 0, False)])
def test_repeated_misses_on_single_block_lookups_are_recognized_as_a_key_value_workload(length, num_between, has_values):
    history = Recorder()
    for letter in "abcd":
        assert not history.has_values
        for _ in range(num_between):
            history.release("z", 1)
        history.release(letter * length, 1)
        history.count_miss(make_keys(letter), 0, 2)
    assert history.has_values == has_values


@pytest.mark.parametrize(("length", "is_behind"), [(40, True), (200, False)])
def test_cache_miss_counts_as_adaptive_eviction_underperforming_only_if_lru_would_have_hit(length, is_behind):
    history = Recorder()
    history.release("a" * 20, 1)
    for now in range(2, 5):
        history.release("b" * length, now)
    history.count_miss(make_keys("a" * 20), 0, 5)
    history.count_miss(make_keys("b" * 20), 0, 5)
    assert history.guard.is_behind == is_behind


def test_miss_on_a_block_right_after_its_last_use_counts_as_a_reuse():
    history = Recorder()
    history.release("a", 1)
    history.count_miss(make_keys("a"), 0, 1)
    assert history.reuses == [(1.0, 0)]


def test_blocks_missing_from_the_access_history_inherit_the_history_of_the_next_known_block_in_the_prompt():
    history = Recorder()
    history.release("abcde", 1)
    history.find_visits = lambda keys: [1, 0, 0, 1]
    assert describe(history.release("abcd", 11)) == [("reused", 4, 1)]
