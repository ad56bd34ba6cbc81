"""The pytest plugin for :mod:`tests.support.healthy_fleets`."""

import os

import pytest

from tests.support import healthy_fleets


def pytest_addoption(parser):
    parser.addoption("--verify-fleets", action="store_true", help="only run kvferry verify on each healthy fleet of real engines")


def pytest_configure(config):
    config.addinivalue_line("markers", "healthy_fleet: starts a fleet that --verify-fleets checks")
    healthy_fleets.IS_ON = config.getoption("--verify-fleets")
    if healthy_fleets.IS_ON:
        from tests.fakes.verify import AUDIT_KEY  # Other suites run without its dependencies.

        os.environ["KVFERRY_AUDIT_KEY"] = AUDIT_KEY


def pytest_collection_modifyitems(config, items):
    if healthy_fleets.IS_ON:
        config.hook.pytest_deselected(items=[each for each in items if not each.get_closest_marker("healthy_fleet")])
        items[:] = [each for each in items if each.get_closest_marker("healthy_fleet")]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    try:
        return (yield)
    except healthy_fleets.FleetVerifiedError:
        item.runtest = _end_test


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    try:
        result = yield
    except healthy_fleets.FleetVerifiedError:
        return None
    assert not healthy_fleets.IS_ON, "the test has the marker healthy_fleet, but nothing has called verify_fleet"
    return result


def _end_test():
    raise healthy_fleets.FleetVerifiedError
