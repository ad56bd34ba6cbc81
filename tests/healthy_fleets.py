"""A pytest plugin for ``--verify-fleets``, which runs ``kvferry verify`` on the real engines' fleets instead of their tests.

One test of each healthy fleet has the marker ``healthy_fleet``. Only those run then, and each ends where its fixture calls
``tests.fakes.verify.verify_fleet``. This is a run of its own, because the tests count requests and cache hits from zero.
"""

import os

import pytest

IS_ON = False


class FleetVerifiedError(Exception):
    """Ends a test, which passes."""


def pytest_addoption(parser):
    parser.addoption("--verify-fleets", action="store_true", help="only run kvferry verify on each healthy fleet of real engines")


def pytest_configure(config):
    global IS_ON  # noqa: PLW0603
    config.addinivalue_line("markers", "healthy_fleet: starts a fleet that --verify-fleets checks")
    IS_ON = config.getoption("--verify-fleets")
    if IS_ON:
        from tests.fakes.verify import AUDIT_KEY  # Other suites run without its dependencies.

        os.environ["KVFERRY_AUDIT_KEY"] = AUDIT_KEY


def pytest_collection_modifyitems(config, items):
    if IS_ON:
        config.hook.pytest_deselected(items=[each for each in items if not each.get_closest_marker("healthy_fleet")])
        items[:] = [each for each in items if each.get_closest_marker("healthy_fleet")]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    try:
        return (yield)
    except FleetVerifiedError:
        item.runtest = _end_test


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    try:
        result = yield
    except FleetVerifiedError:
        return None
    assert not IS_ON, "the test has the marker healthy_fleet, but nothing has called verify_fleet"
    return result


def _end_test():
    raise FleetVerifiedError
