import pytest

from kvferry.types import DevicePath
from kvferry.workers.handoff.direct.choice import PathChooser

RDMA = DevicePath.RDMA
NIXL = DevicePath.NIXL
STAGED = DevicePath.STAGED


def make_chooser(obstacles, *, is_required=False):
    chooser = PathChooser(80, is_required=is_required)
    chooser.reset(obstacles)
    return chooser


def test_auto_tries_each_direct_transport_in_turn_and_reports_why_each_failed():
    chooser = make_chooser({RDMA: "", NIXL: ""})
    assert chooser.choose("a", 1, 0)[:2] == (RDMA, None)
    chooser.fail("a", RDMA, "garbage", 0)
    chooser.trust("a", NIXL, (7,))
    assert chooser.choose("a", 1, 0)[:2] == (NIXL, (7,))
    chooser.fail("a", NIXL, "no route", 0)
    assert chooser.choose("a", 1, 0) == (STAGED, None, "rdma: garbage; nixl: no route")
    assert chooser.choose("b", 1, 0).path is RDMA


def test_required_direct_path_refuses_a_load_instead_of_staging_it():
    assert make_chooser({RDMA: "no NIC"}, is_required=True).choose("a", 1, 0) == (None, None, "rdma: no NIC")


def test_retry_backoff_does_not_grow_if_gpu_to_gpu_transfer_is_mandatory():
    chooser = make_chooser({NIXL: ""}, is_required=True)
    for now in range(0, 30, 5):
        assert chooser.choose("a", 1, now).path is NIXL
        chooser.fail("a", NIXL, "the peer is down", now)
        assert chooser.choose("a", 1, now + 4).path is None


def test_retry_backoff_of_a_direct_transport_doubles_until_a_load_succeeds():
    chooser = make_chooser({NIXL: ""})
    now = 0
    for seconds in (5, 10, 20, 40, 80, 160, 300, 300):
        assert chooser.fail("a", NIXL, "garbage", now)
        assert not chooser.fail("a", NIXL, "garbage", now)
        assert chooser.choose("a", 1, now + seconds - 1).path is STAGED
        now += seconds
        assert chooser.choose("a", 1, now)[:2] == (NIXL, None)
    chooser.succeed("a", NIXL)
    chooser.fail("a", NIXL, "garbage", now)
    assert chooser.choose("a", 1, now + 5).path is NIXL


@pytest.mark.parametrize("is_required", [False, True])
def test_kv_loads_go_through_host_memory_once_gpu_to_gpu_transfers_tie_up_too_many_blocks(is_required):
    chooser = make_chooser({NIXL: ""}, is_required=is_required)
    assert chooser.choose("a", 80, 0).path is NIXL
    chooser.count("a", num_exposed=9, num_held=9)
    assert [chooser.choose(*load, 0).path for load in (("a", 1), ("b", 31), ("b", 32))] == [STAGED, NIXL, STAGED]
    chooser.count("c", num_exposed=1, num_held=1)
    assert chooser.choose("b", 1, 0) == (STAGED, None, "unfinished direct transfers hold 10 of 80 blocks")
    chooser.count("a", num_exposed=-9, num_held=-9)
    assert chooser.choose("a", 1, 0).path is NIXL
