import contextlib
import os

import pytest

from tests.system.deploy.apiserver import run_apiserver
from tests.system.deploy.runtime import Runtime


@pytest.fixture(scope="module")
def apiserver(tmp_path_factory):
    with run_apiserver(tmp_path_factory.mktemp("apiserver")) as server:
        yield server


@pytest.fixture
def runtime(tmp_path):
    if os.geteuid() != 0:
        pytest.skip("namespaces and other users need root")
    with contextlib.ExitStack() as stack:
        runtime = Runtime(tmp_path, stack)
        with runtime.on_close:
            yield runtime


@pytest.fixture(scope="session")
def model(tmp_path_factory):
    """A tiny Llama that every user can read."""
    from tests.support.tiny_models import tiny_llama

    directory = tiny_llama(tmp_path_factory.mktemp("model") / "tiny", head_dim=32)
    for path in (directory, *directory.iterdir()):
        path.chmod(0o755)
    return directory
