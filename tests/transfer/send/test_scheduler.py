"""Traffic of three classes takes turns on one link."""

from __future__ import annotations

from collections import Counter

import pytest

from kvferry.keys import NO_NAMESPACE
from kvferry.transfer.send.scheduler import TrafficScheduler, frame_bytes
from kvferry.transfer.transport import TrafficClass

HANDOFF, STORE, BACKGROUND = TrafficClass


@pytest.mark.parametrize(
    ("waiting", "frames"),
    [
        ((HANDOFF, STORE, BACKGROUND), (600, 30, 10)),
        ((HANDOFF, STORE), (600, 40, 0)),
        ((HANDOFF, BACKGROUND), (600, 0, 40)),
        ((STORE, BACKGROUND), (0, 630, 10)),
        ((BACKGROUND,), (0, 0, 640)),
    ],
)
def test_urgent_traffic_classes_go_first_and_none_is_starved(
    waiting: tuple[TrafficClass, ...], frames: tuple[int, int, int]
) -> None:
    turns = TrafficScheduler[TrafficClass]()
    sent = Counter[TrafficClass]()
    for who in waiting:
        turns.wait(who, NO_NAMESPACE, who)
    for _ in range(640):
        traffic = turns.next()
        assert traffic is not None
        turns.wait(traffic, NO_NAMESPACE, traffic)
        turns.sent(traffic, NO_NAMESPACE, frame_bytes(traffic))
        turns.landed(traffic, frame_bytes(traffic))
        sent[traffic] += 1
    assert tuple(sent[traffic] for traffic in TrafficClass) == frames


def test_saturated_link_still_allows_one_write_in_flight_for_each_lower_priority_traffic_class() -> None:
    """Reads that have it for themselves keep it busy too, and a hand-off that comes then goes past them."""

    def send_all() -> list[TrafficClass]:
        order = []
        while (traffic := turns.next()) is not None:
            turns.wait(traffic, NO_NAMESPACE, traffic)
            turns.sent(traffic, NO_NAMESPACE, frame_bytes(traffic))
            order.append(traffic)
        return order

    turns = TrafficScheduler[TrafficClass]()
    turns.wait(STORE, NO_NAMESPACE, STORE)
    turns.wait(BACKGROUND, NO_NAMESPACE, BACKGROUND)
    assert send_all() == [STORE] * 4 + [BACKGROUND]
    turns.wait(HANDOFF, NO_NAMESPACE, HANDOFF)
    assert send_all() == [HANDOFF] * 4
    for _ in range(4):
        turns.landed(STORE, frame_bytes(STORE))
    assert send_all() == [STORE]
