"""Deadlines against a dictionary that is searched through each time."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvferry.kvstore.pool.deadlines import Deadlines

keys = st.sampled_from("abcdef")
steps = st.lists(
    st.one_of(
        st.tuples(st.just("set"), keys, st.integers(0, 50)),
        st.tuples(st.just("drop"), keys, st.just(0)),
        st.tuples(st.just("wait"), st.just(""), st.integers(0, 20)),
    ),
    max_size=60,
)


@given(steps)
def test_deadline_queue_returns_expired_keys_in_deadline_order_after_any_renewals_and_removals(
    steps: list[tuple[str, str, int]],
) -> None:
    deadlines: Deadlines[str] = Deadlines()
    model: dict[str, int] = {}
    now = 0
    for step, key, number in steps:
        if step == "set":
            deadlines.set(key, now + number)
            model[key] = now + number
        elif step == "drop":
            deadlines.drop(key)
            model.pop(key, None)
        else:
            now += number
            gone = []
            while (due := deadlines.first()) is not None and due[1] <= now:
                deadlines.drop(due[0])
                gone.append(due)
            assert [time for _, time in gone] == sorted(time for _, time in gone)
            assert set(gone) == {(key, time) for key, time in model.items() if time <= now}
            model = {key: time for key, time in model.items() if time > now}
        deadlines.check_invariants()
        first = deadlines.first()
        assert (None if first is None else first[1]) == min(model.values(), default=None)
        assert {key: deadlines.get(key) for key in "abcdef" if deadlines.get(key) is not None} == model
        assert len(deadlines) == len(model)


def test_renewing_a_deadline_repeatedly_uses_bounded_memory() -> None:
    deadlines: Deadlines[str] = Deadlines()
    for now in range(10_000):
        deadlines.set("renewed", now + 10)
    assert len(deadlines._items) == 1
    for now in range(10_000):
        deadlines.set("sooner", 20_000 - now)
    assert len(deadlines._items) < 100
