"""Generates updates, long steps and restarts for an engine with several API servers, which several routers check.

The oracle orders reports by the tick at which the engine made them. The routers see only their ages, on clocks that differ.
"""

from dataclasses import dataclass, field
from random import Random

import pytest

from kvferry.common.protocol.weight_status import WeightStatus
from kvferry.router.backends.vllm.weight_reports import WeightReports

NUM_SEEDS = 200


@dataclass
class Router:
    clock_offset: int
    reports: WeightReports = field(default_factory=WeightReports)
    received: list = field(default_factory=list)  # (tick, version, failure) of each report
    peer_updates: list = field(default_factory=list)  # The ticks at which a peer left this instance's version.

    @property
    def newest(self):
        return max(self.received, default=(-1, "", ""))


def simulate(seed):
    random = Random(seed)
    routers = [Router(random.randrange(10**6)) for _ in range(random.randint(2, 3))]
    servers = [None] * random.randint(1, 4)  # Each API server's last report.
    busy_share = random.choice([0, 0.5, 0.9])
    faults = random.sample(["failure", "peer update", "server restart", "router restart"], random.randint(0, 4))
    version = "step-0"
    failure = ""
    for tick in range(150):
        router = random.choice(routers)
        server = random.randrange(len(servers))
        now = tick + router.clock_offset
        match random.choice(["check"] * 8 + ["update", *faults]):
            case "update":
                version = f"step-{random.randrange(3)}"
                failure = ""
            case "failure":
                version = ""
                failure = "failed"
            case "server restart":
                servers[server] = None
            case "router restart":
                routers[routers.index(router)] = Router(random.randrange(10**6))
            case "peer update":
                previous_version = f"step-{random.randrange(3)}"
                router.reports.note_peer_update(previous_version, now)
                if previous_version == router.newest[1]:
                    router.peer_updates.append(tick)
            case "check":
                if random.random() >= busy_share:
                    servers[server] = (tick, version, failure)
                status = WeightStatus(age_seconds=None)
                if report := servers[server]:
                    status = WeightStatus(*report[1:], age_seconds=tick - report[0])
                    router.received.append(report)
                router.reports.add(status, now)
        reported_at, known_version, known_failure = router.newest
        is_outdated = any(each > reported_at for each in router.peer_updates)
        assert router.reports.latest.failure == known_failure, f"seed {seed}"
        assert router.reports.pairing_version == ("" if is_outdated else known_version), f"seed {seed}"


def simulate_all():
    for seed in range(NUM_SEEDS):
        simulate(seed)


def test_routers_pair_by_the_newest_weight_report_unless_it_predates_a_peers_update():
    simulate_all()


@pytest.mark.parametrize(
    ("method", "bug"),
    [
        pytest.param("_is_newest", lambda self, status, _: status.age_seconds is not None, id="accepts older reports"),
        pytest.param("note_peer_update", lambda *_: None, id="never expires"),
        pytest.param("note_peer_update", lambda self, _, now: setattr(self, "_expired_at", now), id="expires a lagging version"),
    ],
)
def test_generator_finds_planted_bugs(monkeypatch, method, bug):
    monkeypatch.setattr(WeightReports, method, bug)
    with pytest.raises(AssertionError, match="seed"):
        simulate_all()
