"""The bounded records of recent visits."""

from kvferry.kvstore.eviction.adaptive.visits import Visit, VisitLog


def test_block_access_log_keeps_only_the_newest_entries_up_to_its_capacity():
    log = VisitLog(3)
    assert log.get(0) is None
    for number in range(1, 6):
        log.append(Visit(class_=10 * number, num_missed=number))
        visit = log.get(number)
        assert (visit.number, visit.num_missed) == (number, number)
    assert [log.get_class(number) for number in range(7)] == [0, 0, 0, 30, 40, 50, 0]
    assert log.get(2) is None
