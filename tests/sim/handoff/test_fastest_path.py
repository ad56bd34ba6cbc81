"""With ``auto``, each pair of modelled hosts gets its fastest working path. The world checks the bytes of every load."""

from dataclasses import replace

import pytest

from kvferry.kvstore.daemon.rpc.connector import ConnectorService
from kvferry.types import DevicePath
from tests.sim.handoff import hosts
from tests.sim.handoff.hosts import HostWorld, make_engine
from tests.sim.handoff.plan import Health
from tests.sim.handoff.ranks import Rank

PAIR = make_engine("prefill"), make_engine("decode")

both_engines = pytest.mark.parametrize("uses_client", [False, True], ids=["vllm", "sglang"])


def assert_settled(paths, expected):
    """One of the last six loads may be a trial."""
    assert paths[-6:].count(expected) >= 5, paths


@both_engines
@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("NVLINK_HOST", "nixl"),
        ("TWO_HGX_HOSTS", "rdma"),
        ("SUPER_NODE", "nixl"),
        ("PCIE_SWITCH", "nixl"),
        ("PCIE_ACROSS_SOCKETS", "staged"),
    ],
)
def test_pair_takes_its_fastest_path_and_reports_no_fallback(host, expected, uses_client):
    world = HostWorld(PAIR, lambda *_: getattr(hosts, host), uses_client=uses_client).run()
    assert_settled(world.list_paths(), expected)
    assert not any("staged, because" in detail for detail in world.details)


@both_engines
@pytest.mark.parametrize(
    ("rdma", "nixl", "expected"),
    [(Health.WORKS, Health.GARBLES, "rdma"), (Health.FAILS, Health.WORKS, "nixl"), (Health.DROPS, Health.BREAKS, "staged")],
)
def test_broken_path_is_not_chosen_however_fast_it_is(rdma, nixl, expected, uses_client):
    engines = make_engine("prefill", rdma=rdma, nixl=nixl), PAIR[1]
    world = HostWorld(engines, lambda *_: hosts.NVLINK_HOST, uses_client=uses_client).run()
    assert_settled(world.list_paths(), expected)
    assert any("staged, because" in detail for detail in world.details) == (expected == "staged")


@both_engines
@pytest.mark.parametrize("fast", ["rdma", "nixl", "staged"])
def test_slow_paths_carry_only_the_start_of_the_first_prompts(fast, uses_client, monkeypatch):
    shared = []
    monkeypatch.setattr(ConnectorService, "_forward_timings", lambda self, rank, message: shared.extend(message.timings))
    rates = replace(hosts.Rates(4, 4, 4), **{fast: 128})
    world = HostWorld(PAIR, lambda *_: rates, 3, prompt_tokens=(61, 64), uses_client=uses_client).run()
    assert world.list_paths() == [fast] * 3
    assert len(world.num_bytes) == 3
    assert world.num_bytes[fast] > 0.8 * world.num_bytes.total()
    assert max(shared, key=lambda timing: timing.rate).path.value == fast


def test_staging_is_charged_for_its_copies():
    world = HostWorld(PAIR, lambda *_: replace(hosts.TWO_HGX_HOSTS, staged=200)).run()
    assert_settled(world.list_paths(), "rdma")


@both_engines
def test_each_source_of_a_mixed_fleet_gets_its_own_path(uses_client):
    engines = PAIR[1], make_engine("near"), make_engine("far"), make_engine("plain", device_path=DevicePath.STAGED)

    def find_rates(source, *_):
        return hosts.SUPER_NODE if source.spec.name == "near" else hosts.TWO_HGX_HOSTS

    world = HostWorld(engines, find_rates, 54, pairs=((1, 0), (2, 0), (3, 0)), uses_client=uses_client).run()
    for source, expected in {"near": "nixl", "far": "rdma", "plain": "staged"}.items():
        assert_settled(world.list_paths(source), expected)


@both_engines
def test_sender_copies_ahead_only_for_its_staged_readers(uses_client):
    prefill = make_engine("prefill", step_tokens=4, step_seconds=0.1, pause_seconds=0.1)
    engines = prefill, make_engine("decode", device_path=DevicePath.NIXL), make_engine("plain", device_path=DevicePath.STAGED)
    world = HostWorld(engines, lambda *_: hosts.NVLINK_HOST, pairs=((0, 1), (0, 2)), early=1.0, uses_client=uses_client).run()
    _, *direct = world.taken["prefill", "decode.0"]  # Until the first, the sender may know only staged readers.
    assert {world.num_prefetches[number] for number in direct} == {0}
    assert min(world.num_prefetches[number] for number in world.taken["prefill", "plain.0"]) > 0


@both_engines
def test_ranks_of_one_instance_read_one_source_over_different_paths(uses_client):
    def find_rates(_, target, __):
        return hosts.PCIE_ACROSS_SOCKETS if target.info.rank else hosts.NVLINK_HOST

    world = HostWorld((PAIR[0], make_engine("decode", tp_size=2)), find_rates, uses_client=uses_client).run()
    assert_settled(world.list_paths(target="decode.0"), "nixl")
    assert_settled(world.list_paths(target="decode.1"), "staged")


@both_engines
def test_fastest_path_that_breaks_later_is_replaced_until_it_works_again(uses_client, monkeypatch):
    def get_health(rank, path):
        return Health.FAILS if path is DevicePath.NIXL and 12 <= rank.world.number < 18 else Health.WORKS

    monkeypatch.setattr(Rank, "get_health", get_health)
    paths = HostWorld(PAIR, lambda *_: hosts.NVLINK_HOST, 42, uses_client=uses_client).run().list_paths()
    assert_settled(paths[:12], "nixl")
    assert_settled(paths[:18], "rdma")
    assert_settled(paths, "nixl")


@both_engines
def test_path_whose_test_hangs_costs_a_pair_with_a_working_path_only_one_load(uses_client):
    engines = make_engine("prefill", nixl=Health.HANGS), PAIR[1]
    world = HostWorld(engines, lambda *_: hosts.TWO_HGX_HOSTS, 36, uses_client=uses_client).run(max_failures=1)
    assert_settled(world.list_paths(), "rdma")
