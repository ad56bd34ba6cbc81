"""Starts Chromium for the tests of the dashboard."""

import contextlib
from unittest import mock

from tests.benchmarks.dashboard import paint


@contextlib.contextmanager
def launch_browser():
    """Prefer the headless shell. The full browser builds a window for each context, which takes seconds of CPU time."""
    names = ("chromium-headless-shell", *paint._BROWSERS)
    with mock.patch.object(paint, "_BROWSERS", names), paint.launch_browser() as browser:
        yield browser
