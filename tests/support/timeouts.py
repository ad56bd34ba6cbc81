"""A pytest plugin that lets pytest-timeout stop a test that hangs in an event loop or in its clean-up.

pytest-timeout raises one exception from a signal handler. uvloop logs it and runs on, as asyncio does if it interrupts a callback
or another task. Both pass on only ``SystemExit`` and ``KeyboardInterrupt``.
"""

import signal

import pytest

_SETTINGS = pytest.StashKey()


class Timeout(pytest.fail.Exception, SystemExit):
    """Ends the running event loop. pytest reports it as a failure and continues."""


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_timeout_set_timer(item, settings):
    previous = signal.getsignal(signal.SIGALRM)
    result = yield
    if (handler := signal.getsignal(signal.SIGALRM)) is not previous:

        def interrupt(number, frame):
            __tracebackhide__ = True
            try:
                handler(number, frame)
            except pytest.fail.Exception as failure:
                raise Timeout(failure.msg) from None

        item.stash[_SETTINGS] = settings
        signal.signal(signal.SIGALRM, interrupt)
        signal.setitimer(signal.ITIMER_REAL, settings.timeout, settings.timeout)  # A `finally` block may hang as well.
    return result


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_teardown(item):
    """Start the timer again, because pytest-timeout cancels it when a test fails."""
    settings = item.stash.get(_SETTINGS, None)
    if settings and not settings.func_only and signal.getitimer(signal.ITIMER_REAL) == (0, 0):
        item.config.hook.pytest_timeout_set_timer(item=item, settings=settings)
    return (yield)
