"""The ring of recent puts and deletes that survives a crash."""

from contextlib import closing

from kvferry.kvstore.order import files
from kvferry.kvstore.order.changes import STAMP


def test_batch_of_puts_wraps_around_and_keeps_the_deletes(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "_RECENT_RECORDS", 4)
    with closing(files.RecentChanges(tmp_path / "log")) as recent:
        for stamps, is_delete in ((range(1, 4), True), (range(4, 7), False), (range(7, 13), False)):
            recent.add([(bytes(16), stamp) for stamp in stamps], is_delete=is_delete)
    rows, _, slots = files.decode_records((tmp_path / "log").read_bytes())
    assert rows[:, STAMP].tolist() == [1, 2, 3, 9, 10, 11, 12]
    assert slots.tolist() == [1, 3, 5, 2, 4, 6, 0]
