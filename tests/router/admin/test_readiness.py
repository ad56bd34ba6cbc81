"""What ``/ready`` says before any instance has registered."""

from dataclasses import replace

from kvferry.bench.router.engine import build_announcement
from kvferry.router.admin.views import readiness
from kvferry.router.fleet.registry import Registry
from kvferry.types import Role


def test_router_that_is_not_ready_reports_which_sidecars_still_lack_an_engine():
    registry = Registry()
    assert readiness(registry, None)["why"].startswith("no instance is registered: start an engine")
    attached = build_announcement("decode-0", Role.DECODE, "http://host", "host:1")
    registry.set_nodes([replace(attached, engine=None)])
    assert readiness(registry, None)["why"] == "no worker has attached to decode-0 yet"
