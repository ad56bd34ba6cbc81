"""The bounded records of recent visits."""

from kvferry.kvstore.eviction.adaptive.visits import Visit, VisitLog, VisitTable


def test_block_access_log_keeps_only_the_newest_entries_up_to_its_capacity():
    log = VisitLog(3)
    assert log.get(0) is None
    for number in range(1, 6):
        log.append(Visit(class_=10 * number, num_missed=number))
        visit = log.get(number)
        assert (visit.number, visit.num_missed) == (number, number)
    assert [log.get_class(number) for number in range(7)] == [0, 0, 0, 30, 40, 50, 0]
    assert log.get(2) is None


def test_access_table_returns_the_last_access_of_recent_block_keys_and_forgets_old_keys():
    table = VisitTable(8)
    for number in range(1, 22):
        table.put([b"%d" % number], number)
    table.put([b"20"], 22)
    assert table.find_visits([b"12", b"18", b"20", b"21"]) == [0, 18, 22, 21]
