"""A pytest plugin that keeps skipped tests from making a run look successful."""

import re

import pytest

# Matches skip reasons that name something the Makefile installs or builds. Skips for missing hardware stay skips.
_DEPENDENCY = re.compile(
    r"redis|chromium|libibverbs-dev|matplotlib|pyverbs|perftest|xxhash|not built|not installed|could not import|no module named",
    re.IGNORECASE,
)


def pytest_addoption(parser):
    parser.addoption("--require-passed", action="store_true", help="fail the run if every selected test was skipped")
    parser.addoption("--require-dependencies", action="store_true", help="fail tests that skip because a dependency is missing")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return _fail_dependency_skip(item.config, (yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return _fail_dependency_skip(collector.config, (yield))


def _fail_dependency_skip(config, report):
    if report.skipped and not hasattr(report, "wasxfail") and config.getoption("--require-dependencies"):
        _, _, reason = report.longrepr
        if _DEPENDENCY.search(reason):
            report.outcome = "failed"
            report.longrepr = f"--require-dependencies forbids this skip. {reason}"
    return report


def pytest_sessionfinish(session, exitstatus):
    config = session.config
    is_xdist_worker = hasattr(config, "workerinput")
    if not config.getoption("--require-passed") or config.option.collectonly or is_xdist_worker:
        return
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    if exitstatus == pytest.ExitCode.OK and not reporter.stats.get("passed"):
        reporter.write_line("\nERROR: no test ran, because every selected test was skipped.", red=True)
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
