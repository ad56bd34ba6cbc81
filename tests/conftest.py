"""Options, seeds and fixtures for all tests."""

import asyncio
import gc
import logging
import os
import re
import sys
import tempfile
from importlib.util import find_spec

import pytest
from hypothesis import HealthCheck, settings

from kvferry.common import supervisor
from kvferry.common.hub_timeout import limit_hub_timeout
from kvferry.security import credentials
from tests.support.credentials import join_local_fleet, restoring_credentials
from tests.support.supervision import raising_loop_errors
from tests.transfer import devices

pytest_plugins = [
    "tests.support.healthy_fleets_plugin",
    "tests.support.skip_guards",
    "tests.support.suites",
    "tests.support.timeouts",
]

_DEFAULT_SEED = 1
_HANDLE_LOOP_ERROR = supervisor._handle
# At Python's default of 700, garbage collection takes about a tenth of the tests' CPU time.
_MAX_YOUNG_OBJECTS = 10_000


def pytest_addoption(parser):
    parser.addoption("--far-host", default="", metavar="NAMESPACE=ADDRESS", help="run RDMA peers in this network namespace")
    parser.addoption("--simulated-clusters", type=int, default=300, metavar="N", help="run N seeds of the cluster simulation")
    parser.addoption("--max-examples", type=int, default=100, metavar="N", help="let Hypothesis draw N examples by default")
    parser.addoption("--router-tls", action="store_true", help="use HTTPS for the test routers and their fake engines")
    parser.addoption("--rewrite", action="store_true", help="regenerate the expected output of the golden scenarios")


@pytest.hookimpl(tryfirst=True)  # before pytest-randomly draws a seed
def pytest_configure(config):
    _isolate_state(config)
    devices.FAR_HOST = config.getoption("--far-host")
    if find_spec("huggingface_hub"):  # Some tests download models themselves.
        limit_hub_timeout()
    if config.getoption("--router-tls"):
        from tests.fakes import https  # Other suites run without the router's dependencies.

        https.turn_on_everywhere()
    if config.getoption("randomly_seed", "default") == "default":
        config.option.randomly_seed = _DEFAULT_SEED
    # Shared machines stall for seconds, so Hypothesis must not judge timing. pytest-timeout catches hangs.
    settings.register_profile(
        "kvferry",
        max_examples=config.getoption("--max-examples"),
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
        derandomize=config.getoption("--hypothesis-seed") is None,
        print_blob=True,
    )
    settings.load_profile("kvferry")


def _isolate_state(config):
    """Keep routers out of the user's state directory, and sidecars out of the user's fleet."""
    folder = tempfile.TemporaryDirectory(prefix="state-")
    config.add_cleanup(folder.cleanup)
    os.environ["XDG_STATE_HOME"] = folder.name
    for name in ("KVFERRY_STATE_DIR", "KVFERRY_TOKEN", "KVFERRY_INSECURE"):
        os.environ.pop(name, None)
    join_local_fleet()


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Exclude imported modules from garbage collection, which would scan all of torch during imports and in every leak check."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(_MAX_YOUNG_OBJECTS)
        gc.enable()


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol():
    """Collect a test's garbage, and exclude what survives from later collections.

    Late in a long run, a full collection would otherwise stop a test for seconds, and its timeouts would expire.
    """
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()


def pytest_unconfigure(config):
    """Let Python free Triton's objects at exit, or it would list them as leaks after the summary."""
    if "triton" in sys.modules and not hasattr(config, "workerinput"):
        gc.unfreeze()


def pytest_collection_finish():
    """Run torch on one thread. Its idle threads spin, and would take the cores from the other workers."""
    if torch := sys.modules.get("torch"):
        torch.set_num_threads(1)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    """Run the router's tests on uvloop, as its command does. pytest-asyncio's own hook would apply to every test."""
    with pytest.MonkeyPatch.context() as patch:
        if item.nodeid.startswith("tests/router/"):
            import uvloop

            patch.setattr(asyncio.events, "new_event_loop", uvloop.new_event_loop)
        return (yield)


@pytest.fixture(scope="session")
def run_seed(pytestconfig):
    """The seed for randomised tests. It is fixed unless ``--randomly-seed`` (``make test SEED=n``) overrides it."""
    return pytestconfig.getoption("randomly_seed")


@pytest.fixture
def tmp_path(request, tmp_path_factory):
    """A shorter path than pytest's own, because tests create Unix sockets in it and those are limited to 107 bytes."""
    return tmp_path_factory.mktemp(re.sub(r"\W", "_", request.node.name.removeprefix("test_"))[:15] + "-")


@pytest.fixture(scope="session", autouse=True)
def _share_ca_bundle():
    """Let httpx's clients share their default TLS context. Each would take 0.1 s to load the CA bundle, even for plain HTTP."""
    if not (transports := sys.modules.get("httpx._transports.default")):
        return
    create_context = transports.create_ssl_context
    contexts = {}

    def get_context(verify, cert, trust_env):
        if verify is not True or cert:
            return create_context(verify, cert, trust_env)
        key = trust_env, os.environ.get("SSL_CERT_FILE")
        if key not in contexts:
            contexts[key] = create_context(verify, cert, trust_env)
        return contexts[key]

    transports.create_ssl_context = get_context


@pytest.fixture(scope="module", autouse=True)
def _restore_credentials_after_module():
    with restoring_credentials():
        yield


@pytest.fixture(autouse=True)
def _restore_credentials():
    with restoring_credentials():
        yield


@pytest.fixture
def new_process():
    """Leave the process without credentials, for a test of how a command chooses its own."""
    credentials.install(None)


@pytest.fixture
def plaintext(new_process, monkeypatch):
    """Turn credentials off, for a test that reads or writes a connection's bytes itself."""
    monkeypatch.setenv("KVFERRY_INSECURE", "1")


@pytest.fixture(autouse=True)
def _restore_logging():
    """Remove the log handlers that in-process commands attach to pytest's temporary stderr."""
    root = logging.getLogger()
    handlers = list(root.handlers)
    level = root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)


@pytest.fixture(scope="session", autouse=True)
def _raise_loop_errors():
    with raising_loop_errors():
        yield


@pytest.fixture(autouse=True)
def _forget_failed_loops():
    supervisor._failures.clear()
    listeners = list(supervisor.listeners)
    yield
    supervisor.listeners[:] = listeners


@pytest.fixture
def supervised(monkeypatch):
    """Restart background loops as in production. In other tests, their errors propagate."""
    monkeypatch.setattr(supervisor, "_handle", _HANDLE_LOOP_ERROR)
