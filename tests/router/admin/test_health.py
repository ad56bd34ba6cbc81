"""The dashboard's list of instances that have disappeared."""

from types import SimpleNamespace

from kvferry.bench.router.engine import build_announcement
from kvferry.clock import ManualClock
from kvferry.router.admin.health import HealthTracker
from kvferry.router.fleet.instances import Instance
from kvferry.router.fleet.loading import Loading
from kvferry.router.fleet.registry import Registry
from kvferry.router.shared.state import SharedState
from kvferry.types import Role
from tests.fakes.cluster import eventually
from tests.fakes.features import ReportingVllm
from tests.fakes.pools import fake_pool


def create_announcer(registry):
    """Return a function that replaces the sidecars of one URL, and returns the state of each instance."""
    events = SimpleNamespace(add=lambda *_, **__: None, has_subject=lambda _: False)
    clock = ManualClock()
    tracker = HealthTracker(
        events,
        registry=registry,
        clock=clock,
        get_directory_error=lambda: None,
        loading=Loading(registry),
        shared=SharedState(clock),
    )

    def announce(*names):
        nodes = [build_announcement(name, Role.DECODE, "http://host", "host:1") for name in names]
        registry.set_instances([Instance("http://host", Role.DECODE, node=node) for node in nodes], 0)
        tracker.update()
        return {name: each.state for name, each in tracker.instances.items()}

    return announce


def test_departed_instance_is_shown_as_gone_until_another_sidecar_announces_its_url():
    announce = create_announcer(Registry())
    announce("old")
    assert announce() == {"old": "gone"}
    assert announce("new") == {"new": "not_ready"}


def test_instance_that_has_announced_its_shutdown_is_not_missed():
    registry = Registry()
    announce = create_announcer(registry)
    announce("old")
    registry.records["http://host"].is_leaving = True
    assert announce() == {}


async def test_health_checks_show_whether_an_instance_is_leaving():
    async with fake_pool([ReportingVllm({})]) as pool:
        [server] = pool.servers
        server.announced = "samples, leaving"
        await eventually(lambda: pool.get_record(server).is_leaving, "the shutdown is known")
        server.announced = "samples"
        await eventually(lambda: not pool.get_record(server).is_leaving, "the engine has restarted")
