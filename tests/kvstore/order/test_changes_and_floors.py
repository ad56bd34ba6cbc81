"""The change log, floors and their files."""

from itertools import permutations
from random import Random

import pytest

from kvferry.kvstore.order import files
from kvferry.kvstore.order.changes import FROM_PEER, STAMP, ChangeLog, Marks, find_latest, list_heads, parse_rows
from kvferry.kvstore.order.floors import KEPT, Floor, Floors, Scope
from kvferry.proto import daemon_pb2
from kvferry.proto.codec import api

MARKED = Scope(marker=b"mark")
HEADS = [bytes([number]) * 8 + b"mark" + bytes(4) for number in range(3)]


@pytest.mark.parametrize("capacity", [1, 7, 64, 4096])
def test_change_log_has_every_change_newer_than_the_last_one_it_dropped(capacity, run_seed):
    random = Random(run_seed)
    heads = [random.choice((bytes(8), random.randbytes(8))) + random.randbytes(8) for _ in range(40)]
    log = ChangeLog(capacity)
    latest = dict.fromkeys(heads, 0)
    for now in range(20, 3000, 20):
        if random.random() < 0.5:
            changes = [(random.choice(heads), now)]
            log.append(*changes[0], FROM_PEER)
        else:
            changes = [(random.choice(heads), random.randint(now // 2, now)) for _ in range(random.randint(1, 20))]
            log.merge(parse_rows(b"".join(KEPT.pack(*change) for change in changes)), FROM_PEER)
        for head, stamp in changes:
            latest[head] = max(latest[head], stamp)
        for head, stamp in latest.items():
            assert log.find(head) == stamp or log.find(head) < stamp <= log.horizon
        assert find_latest([log, ChangeLog(3)], heads) == list(map(log.find, heads))
    assert bool(log.horizon) == (log.start > 1)


def test_entry_removed_by_a_bulk_delete_stays_deleted_even_if_a_later_bulk_delete_exempts_it():
    issued = [
        Floor(MARKED, 10, KEPT.pack(HEADS[0], 0)),
        Floor(MARKED, 20, KEPT.pack(HEADS[0], 0) + KEPT.pack(HEADS[1], 0) + KEPT.pack(HEADS[2], 0)),
        Floor(MARKED, 30, KEPT.pack(HEADS[0], 0) + KEPT.pack(HEADS[1], 0)),
    ]
    for arrivals in permutations(issued):
        floors = Floors()
        for floor in arrivals:
            floors.add(floor)
        assert [floors.find_stamp("weights", 1, head) for head in HEADS] == [0, 10, 30]
        assert not any(map(floors.add, issued))


def test_floors_that_are_copied_in_pages_while_they_change_end_up_equal(run_seed):
    random = Random(run_seed)
    source = Floors()
    copy = Floors()
    version = 0
    for stamp in range(1, 300):
        if stamp < 250:
            source.add(Floor(Scope(random.randrange(20)), stamp))
        if stamp >= 250 or random.random() < 0.2:
            page, version = source.list_since(version, 3, 100)
            assert len(page) <= 3
            assert all(map(copy.add, page))
        assert (copy.digest == source.digest) == (set(copy) == set(source))
    assert set(copy) == set(source)
    assert len(source._history) <= 2 * len(source)


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"late": bytes(23)}, "24 bytes"),
        ({"watermarks": bytes(47)}, "48 bytes"),
        ({"watermarks": b"\xff" * 48}, "too far in the future"),
        ({"gaps": [1 << 63]}, "too far in the future"),
    ],
)
def test_malformed_update_is_refused(fields, error):
    sender = {"node": "a", "incarnation": "1"}
    with pytest.raises(ValueError, match=error):
        api.SYNC_ORDER.request.read(daemon_pb2.SyncOrderRequest(sender=sender, control="a:1", **fields))


def test_saved_erase_state_is_decoded_correctly_with_a_flipped_bit_in_any_byte():
    floors = [(Floor(MARKED, 3, KEPT.pack(HEADS[0], 1)), 4), (Floor(Scope(0), 1), 2)]
    state = files.SavedState(5, 6, [Marks(7), Marks(8)], floors, {"a:1": "a"})
    data = state.encode()
    for at in range(len(data)):
        assert files.SavedState.decode(data[:at] + bytes([data[at] ^ 4]) + data[at + 1 :]) == state


def test_decoding_the_change_log_skips_corrupt_and_truncated_records():
    first, second, third = (files.encode_record(head, 9 - number, number) for number, head in enumerate(HEADS))
    rows, flags, indices = files.decode_records(first + b"x" + second[1:] + bytes(32) + third + first[:20])
    assert list_heads(rows) == [HEADS[2], HEADS[0]]
    assert (rows[:, STAMP].tolist(), indices.tolist()) == ([7, 9], [3, 0])
    assert files.encode_records(rows, flags) == third + first


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({}, "a scope is required"),
        ({"scope": {"weights": "llama"}}, "16 hex digits"),
        ({"scope": {"tenant": 0, "marker": b"mark"}}, "excludes"),
        ({"scope": {}, "stamp": 1 << 63}, "too far in the future"),
    ],
)
def test_erase_request_with_an_invalid_scope_or_timestamp_is_refused(fields, error):
    with pytest.raises(ValueError, match=error):
        api.ERASE.request.read(daemon_pb2.EraseScopeRequest(**fields))
