"""Installs the checkout on Python 3.10, and uses it with sidecars that run on this Python.

If a module that the client imports needs a newer name, take that from ``kvferry.common.backports``.
"""

from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet

from tests.system.wheel.environments import PYPROJECT, ROOT, Environment
from tests.workers.conftest import start_sidecar  # noqa: F401

pytestmark = pytest.mark.timeout(1200)


@pytest.fixture
def environment(folder):
    environment = Environment(folder / "python310", ROOT / ".tools/python-3.10/bin/python")
    environment.install(ROOT)
    return environment


def test_client_and_mooncake_api_work_on_python_310(environment, start_sidecar):  # noqa: F811
    assert "3.10" in SpecifierSet(PYPROJECT["project"]["requires-python"])
    assert environment.run(environment.python, ROOT / "scripts/version.py")
    launcher = (environment.python, "-m", "kvferry.workers.mooncake")
    checks = (environment.python, Path(__file__).with_name("python310_checks.py"), start_sidecar().path, start_sidecar().path)
    output = environment.run(*launcher, *checks, KVFERRY_SOCKET_DIR=start_sidecar().path, KVFERRY_MOONCAKE_NAMESPACE="model")
    assert output == "passed\n"
