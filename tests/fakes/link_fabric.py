"""Runs link trackers and the sidecars' real probe schedules against a modelled network, in simulated time."""

from collections import Counter, defaultdict
from random import Random

from kvferry.common.protocol.links import LinkReport, Probe
from kvferry.handoff import DataEndpoint
from kvferry.kvstore.daemon.links.schedule import ProbeSchedule
from kvferry.node import NodeInfo
from kvferry.router.links.tracker import LinkTracker
from kvferry.types import NodeAddress

RATE = 48e9


class ModelledFabric:
    """``effects`` maps (sender, receiver, rail), where None matches all, to a factor on the rate or to fields of the probe.

    Rates vary by 10%, and one probe in a hundred is an outlier at a tenth of the rate.
    """

    def __init__(self, names, seed=0, rails=("mlx5_0/1",)):
        self.nodes = [NodeInfo(NodeAddress(name, "1"), f"{name}:1", DataEndpoint(name, "", f"{name}:2"), None) for name in names]
        self.time = 0.0
        self.effects = {}
        self.errors = {}
        self.trackers = []
        self.probes = defaultdict(list)
        self.transfers = defaultdict(list)
        self.num_polls = Counter()
        self._rng = Random(seed)
        self._rails = rails
        self._schedules = {}
        self.tracker = self.add_router()
        self.clock = self

    def now(self):
        return self.time

    def refresh_nodes(self):
        for tracker in self.trackers:
            tracker.set_nodes(self.nodes)

    def add_router(self, *, steers=True):
        self.trackers.append(LinkTracker(15, steers=steers))
        self.refresh_nodes()
        return self.trackers[-1]

    def run(self, seconds):
        for _ in range(seconds):
            self.time += 1
            for name, schedule in self._schedules.items():
                while due := schedule.list_due(self.time):
                    self.probes[name] += [
                        self._probe(name, due[0].peer, rail) for rail in self._rails if due[0].rail in ("", rail)
                    ]
                    schedule.mark_done(due[0], self.time)
            for tracker in self.trackers:
                tracker.update(self.time)
                for sidecar, request in tracker.take_polls(self.time):
                    self.num_polls[sidecar.name] += 1
                    tracker.record(sidecar, self.errors.get(sidecar.name) or self._report(sidecar.name, request), self.time)
        return self

    def _report(self, name, request):
        self._schedules.setdefault(name, ProbeSchedule(name)).add(request.orders, self.time)
        probes = self.probes[name]
        num_pending = self._schedules[name].count_pending(self.time)
        return LinkReport(len(probes), probes[request.after :][-256:], self.transfers.pop(name, ()), num_pending)

    def _probe(self, sender, receiver, rail):
        rate = RATE * self._rng.lognormvariate(0, 0.1) * (0.1 if self._rng.random() < 0.01 else 1)
        fields = {"path": "rdma", "rail": rail, "peer_rail": rail, "bytes_per_second": rate, "latency_seconds": 9e-6}
        for pattern, effect in self.effects.items():
            if all(wanted in (None, actual) for wanted, actual in zip(pattern, (sender, receiver, rail), strict=True)):
                fields |= effect if isinstance(effect, dict) else {"bytes_per_second": rate * effect}
        return Probe(receiver, **fields)
