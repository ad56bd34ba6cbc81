"""A pytest plugin that splits the tests into the quick and slow suites and distributes them over pytest-xdist workers."""

import os
import sys
from pathlib import Path

import pytest

# Directories and files that are slow as a whole. Individual tests use `pytest.mark.slow`.
SLOW_PATHS = (
    "tests/compat/test_credentials.py",
    "tests/kvferry/bench/test_reuse.py",
    "tests/kvferry/cli/test_doctor.py",
    "tests/kvferry/sim/test_arrangements.py",
    "tests/kvstore/daemon/erasing/test_bucket_limits.py",
    "tests/kvstore/daemon/erasing/test_erase.py",
    "tests/kvstore/daemon/handoff/test_suspended_sidecar.py",
    "tests/kvstore/daemon/replication/test_peer_reads.py",
    "tests/kvstore/daemon/rpc/test_hostile_calls.py",
    "tests/kvstore/daemon/test_process.py",
    "tests/kvstore/daemon/tiers/test_bucket_faults.py",
    "tests/kvstore/daemon/tiers/test_disk_restarts.py",
    "tests/kvstore/daemon/tiers/test_failed_drives.py",
    "tests/kvstore/directory/test_redis_in_trouble.py",
    "tests/kvstore/directory/test_redis_repaired.py",
    "tests/rdma/",
    "tests/router/backends/reference/test_failures.py",
    "tests/router/scheduling/duties/test_simulated_pools.py",
    "tests/router/scheduling/test_spreading.py",
    "tests/router/shared/test_replicas.py",
    "tests/router/test_operator_feedback.py",
    "tests/sim/",
    "tests/system/e2e/chaos/",
    "tests/system/e2e/test_deaths.py",
    "tests/system/e2e/test_disconnects.py",
    "tests/system/e2e/test_second_turns.py",
    "tests/system/e2e/test_several_machines.py",
    "tests/system/e2e/test_split_equals_undivided.py",
    "tests/system/e2e/test_stored_blocks.py",
    "tests/system/e2e/test_storm.py",
    "tests/system/e2e/test_up.py",
    "tests/system/pressure/",
    "tests/tooling/test_all_suites.py",
    "tests/tooling/test_ci_run.py",
    "tests/tooling/test_pytest_plugins.py",
    "tests/tooling/test_setup.py",
    "tests/tooling/test_version.py",
    "tests/transfer/native/test_block_sends.py",
    "tests/transfer/native/test_ends.py",
    "tests/transfer/native/test_hostile.py",
    "tests/transfer/native/test_leaks.py",
    "tests/transfer/native/test_noop_provider.py",
    "tests/transfer/send/test_hostile_targets.py",
    "tests/transfer/verbs/test_fallback.py",
    "tests/vllm/",
    "tests/workers/client/store/test_order.py",
    "tests/workers/client/store/test_store_faults.py",
    "tests/workers/client/test_doctor.py",
    "tests/workers/client/test_weights.py",
    "tests/workers/reference/test_engine_lives.py",
    "tests/workers/reference/test_engine_tokens.py",
)
# The slow suite also has these files, although their tests are too short to be marked slow.
LEFT_TO_SLOW_SUITE = tuple(Path(__file__).with_name("left_to_slow_suite.txt").read_text().splitlines()[1:])
# CI leaves out the slow tests under these paths: benchmarks, long repetitions, and the longest ones about the reference engine.
EXTENDED_PATHS = (
    "tests/kvferry/bench/",
    "tests/system/e2e/chaos/",
    "tests/system/e2e/test_deaths.py",
    "tests/system/e2e/test_disconnects.py",
    "tests/system/e2e/test_idle.py",
    "tests/system/e2e/test_second_turns.py",
    "tests/system/e2e/test_several_machines.py",
    "tests/system/e2e/test_split_equals_undivided.py",
    "tests/system/e2e/test_stored_blocks.py",
    "tests/system/e2e/test_storm.py",
    "tests/rdma/test_bench_over_rdma.py",
    "tests/router/links/test_links.py",
)
# RDMA tests reconfigure shared devices and network namespaces, and vLLM instances need several GB of memory each.
_SERIAL_DIRECTORIES = ("rdma", "vllm")
# These suites need tools that only their own make targets install, so they are collected only when named on the command line.
_SEPARATE_SUITES = (
    "tests/sglang",
    "tests/system/cuda",
    "tests/system/deploy",
    "tests/system/fabric",
    "tests/system/interop",
    "tests/system/links",
    "tests/system/loadgen",
    "tests/system/net",
    "tests/system/stacks",
    "tests/system/stalls",
    "tests/system/ui",
    "tests/system/wheel",
)
_MAX_WORKERS = 8
# Every worker of a whole suite needs these, and they take most of the time of its collection.
_WORKER_IMPORTS = (
    "anthropic",
    "kvferry.kvstore.daemon",
    "kvferry.router.main",
    "openai.resources",
    "tests.support.tiny_models",
)


def pytest_addoption(parser):
    parser.addoption("--suite", choices=("quick", "slow"), help="run only this suite; each test belongs to exactly one")


def pytest_ignore_collect(collection_path, config):
    """Leave out the separate suites, and the files that have no test of the quick suite.

    pytest does not call this hook for the paths that it is given, or for their parents.
    """
    ignored = _SEPARATE_SUITES
    if config.getoption("--suite") == "quick":
        ignored += SLOW_PATHS + LEFT_TO_SLOW_SUITE
    path = os.path.relpath(collection_path, config.rootpath)
    return path in ignored or f"{path}/" in ignored or None


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes(config):
    """Fork the workers of a whole suite from one process that has done their largest imports."""
    if config.args_source is pytest.Config.ArgsSource.TESTPATHS:
        from execnet import gateway_io

        from tests.support.preloading import Preloaded

        python = Preloaded(sys.executable, *_WORKER_IMPORTS)
        gateway_io.popen_args = lambda _: [python, "-c", gateway_io.popen_bootstrapline]


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers():
    """Use two workers per core, because many tests wait for timers."""
    return min(2 * len(os.sched_getaffinity(0)), _MAX_WORKERS)


def pytest_itemcollected(item):
    # A test that is too long for CI is also too long for the quick suite.
    if item.nodeid.startswith(SLOW_PATHS) or item.get_closest_marker("extended"):
        item.add_marker(pytest.mark.slow)
    if item.nodeid.startswith(EXTENDED_PATHS) and item.get_closest_marker("slow"):
        item.add_marker(pytest.mark.extended)
    if group := _find_group(item):
        item.add_marker(pytest.mark.xdist_group(group))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """Select the suite. Start the slow tests of a parallel run first, so that no worker begins one as the others finish."""
    if suite := config.getoption("--suite"):
        config.hook.pytest_deselected(items=[item for item in items if _find_suite(item) != suite])
        items[:] = [item for item in items if _find_suite(item) == suite]
    result = yield
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: not item.get_closest_marker("slow"))
    return result


def _find_suite(item):
    is_slow = item.get_closest_marker("slow") or item.nodeid.startswith(LEFT_TO_SLOW_SUITE)
    return "slow" if is_slow else "quick"


def _find_group(item):
    """Return the name of the group of tests that must run on the same worker as ``item``, if any."""
    for directory in _SERIAL_DIRECTORIES:
        if item.nodeid.startswith(f"tests/{directory}/"):
            return directory
    if "shared_cluster" in item.fixturenames:
        return "shared_cluster"
    # A module-scoped fixture would be set up again on every worker that gets one of its tests.
    if any(definitions[-1].scope == "module" for definitions in item._fixtureinfo.name2fixturedefs.values()):
        return f"{item.path.parent.name}_{item.path.stem}"
    return None
