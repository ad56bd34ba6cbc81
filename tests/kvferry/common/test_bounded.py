from kvferry.common.bounded import BoundedDict


def test_the_entry_that_was_written_or_touched_least_recently_is_dropped():
    entries = BoundedDict(3)
    entries.update(a=1, b=2, c=3)
    entries["a"] = 4
    assert entries.touch("b", list) == 2
    assert entries["c"] == 3
    assert entries.touch("d", list) == []
    assert list(entries.items()) == [("a", 4), ("b", 2), ("d", [])]
