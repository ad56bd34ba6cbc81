import os
import subprocess
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.system.wheel.environments import EXTRAS, IS_OLDEST, PYPROJECT, PYTHON, ROOT, Environment, pin_lower_bounds


@pytest.fixture(scope="session")
def folder():
    """A directory that is deleted afterwards, unlike pytest's, and whose path is short enough for Unix sockets."""
    with tempfile.TemporaryDirectory() as path:
        yield Path(path)


@pytest.fixture(scope="session")
def wheel(folder, request):
    """The manylinux wheel. A run without the extended tests uses this host's compiler, and so the objects of ``make setup``."""
    is_extended = any(item.get_closest_marker("extended") for item in request.session.items)
    python = PYTHON
    compiler = {} if is_extended else {"CXX": sysconfig.get_config_var("CXX")}
    if IS_OLDEST:
        builder = Environment(folder / "build")
        builder.install("pip", *pin_lower_bounds(PYPROJECT["build-system"]["requires"]))
        python = builder.python
    subprocess.run([ROOT / "scripts/build-wheel", python, folder / "dist"], env=compiler | dict(os.environ), check=True)
    [path] = folder.glob("dist/*.whl")
    return path


@pytest.fixture(scope="session")
def installed(folder, wheel):
    """The environments ``base``, ``router`` and ``engine``."""
    environments = {name: Environment(folder / name) for name in ("base", "router", "engine")}
    with ThreadPoolExecutor() as threads:
        installing = threads.submit(environments["engine"].install_mock_engine, wheel)
        list(threads.map(lambda name: environments[name].install_wheel(wheel, EXTRAS[name]), ("base", "router")))
        installing.result()
    return environments


@pytest.fixture(scope="session")
def full(folder, wheel):
    environment = Environment(folder / "full")
    environment.install_wheel(wheel, EXTRAS["full"])
    return environment
