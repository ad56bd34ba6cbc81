"""The bound on what is on its way to all peers together."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvferry.transfer.send.credit import Credit


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(1, 60)), max_size=200))
def test_in_flight_byte_limit_blocks_senders_once_reached_and_wakes_them_all_when_there_is_room(
    steps: list[tuple[int, int]],
) -> None:
    """A step is one of four users, who takes or, holding something, gives it back."""
    credit = Credit(100)
    held: dict[int, int] = {}
    waiting: set[int] = set()
    told: list[int] = []
    rooms = [lambda user=user: told.append(user) for user in range(4)]
    for user, nbytes in steps:
        if user in held:
            credit.give(held.pop(user))
            if credit.used < 100:
                assert sorted(told) == sorted(waiting)
                waiting.clear()
            assert set(told) <= {0, 1, 2, 3}
            told.clear()
        elif credit.take(nbytes, rooms[user]):
            held[user] = nbytes
        else:
            assert credit.used >= 100
            waiting.add(user)
        assert credit.used == sum(held.values()) < 100 + 60


def test_first_batch_of_a_link_may_exceed_the_send_credit_limit() -> None:
    credit = Credit(10)
    assert credit.take(10, lambda: None)
    assert not credit.take(5, lambda: None)
    assert credit.take(5, lambda: None, first=True)
    assert credit.used == 15


def test_link_waiting_for_send_credit_is_woken_once() -> None:
    credit = Credit(1)
    told = []

    def room() -> None:
        told.append(1)

    assert credit.take(5, room)
    assert not credit.take(5, room)
    assert not credit.take(5, room)
    credit.give(5)
    assert told == [1]
    assert credit.take(5, room)
    credit.give(5)
    assert told == [1]
