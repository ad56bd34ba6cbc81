"""The ranking of paths under noise and change, and the timing of a load."""

from random import Random

import pytest

from kvferry.handoff import HandoffReport
from kvferry.types import Path
from kvferry.workers.handoff.direct.choice import PathChooser
from kvferry.workers.handoff.direct.speeds import DEFAULT_ORDER, PathSpeeds, Trial
from kvferry.workers.handoff.direct.timing import LoadTimer
from tests.workers.handoff.direct.fleet import LONG, NIXL, ONE_FAST_PATH, OTHERS, RDMA, SLOW, STAGED, Fleet, run_load

NVLINK = {RDMA: 45, NIXL: 270, STAGED: 16}
LARGE = 640 << 20


class Rank:
    """Other traffic makes each load up to ``noise`` times as slow, and one in twenty stalls."""

    def __init__(self, seed=0, noise=2.0):
        self.speeds = PathSpeeds()
        self.num_switches = 0
        self.transfers = []  # The load's number, the path and the bytes of each.
        self._random = Random(seed)
        self._noise = noise
        self._num_loads = 0

    def load(self, rates, count, num_bytes=LARGE):
        def time_transfer(path, size):
            self.transfers.append((self._num_loads, path, size))
            slowdown = 20 if self._random.random() < 0.05 else self._random.uniform(1, self._noise)
            return slowdown * size / rates[path]

        paths = []
        for _ in range(count):
            self._num_loads += 1
            path, has_switched = run_load(self.speeds, "a", num_bytes, rates, f"request-{self._num_loads}", time_transfer)
            self.num_switches += has_switched
            paths.append(path)
        return paths


@pytest.mark.parametrize("seed", range(8))
def test_noise_does_not_make_similar_paths_flap(seed):
    rank = Rank(seed, noise=3.0)
    rank.load({RDMA: 45, NIXL: 43, STAGED: 40}, 2000)
    assert rank.num_switches <= 2
    assert len({path for _, path, _ in rank.transfers[-1000:]}) == 3  # The others are still measured.


@pytest.mark.parametrize("seed", range(8))
def test_trials_cost_a_small_share_of_the_transfer_time(seed):
    rank = Rank(seed)
    rank.load(NVLINK, 500)
    assert rank.num_switches == 1
    assert sum(size * NVLINK[NIXL] / NVLINK[path] for _, path, size in rank.transfers) < 1.02 * 500 * LARGE


@pytest.mark.parametrize("kinds", ONE_FAST_PATH.values(), ids=ONE_FAST_PATH)
@pytest.mark.parametrize("tp_size", [1, 8])
def test_trials_add_little_to_a_fleets_first_long_loads(kinds, tp_size):
    assert Fleet(0, tp_size=tp_size).measure_excess(kinds, [LONG]) < 0.02


@pytest.mark.parametrize("rates", [{RDMA: SLOW, NIXL: 45, STAGED: SLOW}, {RDMA: 45, NIXL: 40, STAGED: 16}])
def test_replicas_of_a_sidecar_share_the_cost_of_trials(rates):
    assert Fleet(0, num_ranks=8, num_replicas=8).measure_excess([rates], [LONG // 5], 250) < 0.015


def test_rank_finds_its_own_fastest_path_although_its_neighbor_keeps_reporting_another():
    rank = Rank()
    for _ in range(20):
        for path, rate in {RDMA: 45, NIXL: 5, STAGED: 16}.items():
            rank.speeds.borrow("a", LARGE, Trial(path, 2 << 20), rate)
        paths = rank.load(NVLINK, 20)
    assert paths.count(NIXL) >= 19


@pytest.mark.parametrize("seed", [0, 2])
def test_short_remainder_after_trials_does_not_make_the_fastest_path_seem_slow(seed):
    assert Fleet(seed, num_ranks=8, num_replicas=8).measure_excess([NVLINK], [LONG // 50], 250) < 0.1


def test_source_that_differs_from_the_others_gets_no_long_load_on_their_path():
    assert Fleet(0).measure_excess([{NIXL: 45, STAGED: SLOW}, {NIXL: SLOW, STAGED: 45}], [8 * LONG]) < 0.02


def test_source_with_nvlink_is_found_although_the_others_have_none():
    assert Fleet(0, num_ranks=8).measure_excess(OTHERS["the last two, by source"], [LONG // 5], 250) < 0.1


def test_trials_of_a_slow_path_stop_growing_once_they_show_its_rate():
    speeds = PathSpeeds()
    speeds.add("a", LARGE, RDMA, 45e9)
    for num_bytes in (2 << 20, 8 << 20):
        seconds = 0.0004 + num_bytes / 10e9
        speeds.add_trial("a", LARGE, Trial(STAGED, num_bytes), num_bytes / seconds)
    assert speeds.choose_trial("a", LARGE, [RDMA, STAGED], "request", [STAGED, STAGED]) is None


def check_random_fleet(seed):
    """Draw a fleet, change its speeds twice, and require that it comes close to the oracle each time."""
    random = Random(seed)
    paths = random.choice([(RDMA, STAGED), (NIXL, STAGED), DEFAULT_ORDER])
    latencies = {path: random.uniform(0.0001, 0.001) for path in paths}
    tp_size = random.randint(1, 2)
    num_sources = random.randint(1, 3)
    fleet = Fleet(seed, tp_size, num_sources, tp_size, random.uniform(1, 1.5), latencies)
    sizes = [LONG * random.randint(2, 8) for _ in range(3)] + [random.randrange(1, 1 << 28)]
    num_pairs = tp_size * num_sources
    for num_to_adapt in (0, 600, 600):
        kinds = [dict(zip(paths, random.sample([SLOW, 4, 14, 45], 3), strict=False)) for _ in range(random.randint(1, 2))]
        if num_to_adapt:
            fleet.measure_excess(kinds, sizes, num_to_adapt * num_pairs)
        elif len(kinds) > 1:  # Only routine trials find a path that is slow for the other sources.
            fleet.measure_excess(kinds, sizes, 600 * num_pairs)
        excess = fleet.measure_excess(kinds, sizes, 100 * num_pairs)
        assert excess < 0.05, (seed, excess, kinds, sizes)


@pytest.mark.parametrize("number", range(3))
def test_random_fleet_finds_its_fastest_paths_and_follows_changes(run_seed, number):
    check_random_fleet(run_seed + number)


@pytest.mark.parametrize(("name", "bug"), [("_is_drawn", lambda *_: False), ("_size_trial", lambda *arguments: arguments[-1])])
def test_generator_notices_missing_and_unbounded_trials(name, bug, monkeypatch):
    monkeypatch.setattr(f"kvferry.workers.handoff.direct.speeds.{name}", bug)
    with pytest.raises(AssertionError):
        list(map(check_random_fleet, range(10)))


def test_path_that_slows_down_loses_the_lead_and_regains_it_after_recovering():
    rank = Rank()
    rank.load(NVLINK, 100)
    assert rank.load(NVLINK | {NIXL: 5}, 50).count(NIXL) <= 14
    assert rank.load(NVLINK, 600)[-100:].count(NIXL) >= 95


def test_congestion_that_slows_all_paths_changes_no_lead():
    rank = Rank()
    for slowdown in (1, 10, 1, 10, 1):
        paths = rank.load({path: rate / slowdown for path, rate in NVLINK.items()}, 100)
        assert paths.count(NIXL) >= 88
    assert rank.num_switches == 1


def test_ranks_put_their_trials_on_the_same_requests():
    trials = []
    for seed in range(8):
        rank = Rank(seed)
        rank.load(NVLINK, 1000, 8 * LARGE)
        trials.append({number for number, path, _ in rank.transfers if path is not NIXL})
    assert len(set().union(*trials)) <= 1.5 * max(map(len, trials))


def test_burst_before_any_measurement_risks_only_small_trials():
    speeds = PathSpeeds()
    trials = {speeds.choose_trial("a", LARGE, DEFAULT_ORDER, str(number), []) for number in range(100)}
    assert trials == {(RDMA, 2 << 20)}


def test_sizes_are_ranked_separately_and_tiny_loads_follow_the_nearest():
    rank = Rank()
    rank.load(NVLINK, 20)
    assert set(rank.load(NVLINK, 100, num_bytes=1 << 20)) == {NIXL}
    assert rank.load({RDMA: 35, NIXL: 10, STAGED: 8}, 100, num_bytes=16 << 20)[-20:].count(RDMA) >= 18
    assert rank.load(NVLINK, 100).count(NIXL) >= 90


def test_restart_of_a_source_is_noticed_once_and_a_failure_is_no_restart():
    chooser = PathChooser(80, is_required=False)
    chooser.reset({RDMA: "", NIXL: ""})
    assert not chooser.has_restarted("a", (1,))
    for path in (RDMA, NIXL):
        chooser.trust("a", path, (1,))
        chooser.fail("a", path, "no route", 0)
    assert not chooser.has_restarted("a", (1,))
    assert chooser.has_restarted("a", (2,))
    chooser.trust("a", RDMA, (2,))
    assert not chooser.has_restarted("a", (2,))


def test_path_without_trials_remains_a_fallback_and_is_measured_again_later():
    chooser = PathChooser(80, is_required=False)
    chooser.reset({RDMA: "", NIXL: ""})
    chooser.pause_trials("a", NIXL, 0)
    assert chooser.list_usable("a", 1, 600) == [RDMA]
    assert chooser.list_usable("b", 1, 600) == chooser.list_usable("a", 1, 3600) == [RDMA, NIXL]
    chooser.fail("a", RDMA, "no route", 600)
    assert chooser.choose("a", 1, 600, DEFAULT_ORDER).path is NIXL
    chooser.succeed("a", NIXL)
    assert chooser.list_usable("a", 1, 600) == [NIXL]


def make_report(path, seconds, source="a"):
    return HandoffReport("r", source, "d", path, 16, 1000, 1, seconds, seconds)


def test_staged_time_omits_the_wait_for_kernels_and_counts_concurrent_work_once():
    timer = LoadTimer(iter([0.0, 10.0, 11.0]).__next__)
    timer.begin_upload()
    timer.begin_upload()
    timer.note_writable()
    timer.end_upload()
    timer.end_upload()
    reports = [make_report(Path.SHM, 2.0), make_report(Path.SHM, 2.0), make_report(Path.SHM, 3.0, "b")]
    assert timer.measure(reports) == (STAGED, 3000 / (1 + 4 + 1))


@pytest.mark.parametrize("seconds", [0.0, -1.0, float("nan"), float("inf")])
def test_report_without_a_valid_time_is_no_sample(seconds):
    assert LoadTimer(float).measure([make_report(Path.NIXL, seconds)]) is None
