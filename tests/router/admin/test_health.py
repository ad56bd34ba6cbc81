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


def test_departed_instance_is_shown_as_gone_until_another_sidecar_announces_its_url():
    registry = Registry()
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
        registry.set_instances([Instance("http://host", Role.DECODE, standalone=True, node=node) for node in nodes], 0)
        tracker.update()
        return {name: each.state for name, each in tracker.instances.items()}

    announce("old")
    assert announce() == {"old": "gone"}
    assert announce("new") == {"new": "not_ready"}
