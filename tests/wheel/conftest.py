import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.wheel.environments import EXTRAS, IS_OLDEST, PYPROJECT, PYTHON, ROOT, Environment, pin_lower_bounds


@pytest.fixture(scope="session")
def folder():
    """A directory that is deleted afterwards, unlike pytest's, and whose path is short enough for Unix sockets."""
    with tempfile.TemporaryDirectory() as path:
        yield Path(path)


@pytest.fixture(scope="session")
def wheel(folder):
    python = PYTHON
    if IS_OLDEST:
        builder = Environment(folder / "build")
        builder.install("pip", *pin_lower_bounds(PYPROJECT["build-system"]["requires"]))
        python = builder.python
    subprocess.run([ROOT / "scripts/build-wheel", python, folder / "dist"], check=True)
    [path] = folder.glob("dist/*.whl")
    return path


@pytest.fixture(scope="session")
def installed(folder, wheel):
    """An environment for each entry of ``EXTRAS``."""
    environments = {name: Environment(folder / name) for name in EXTRAS}
    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda name: environments[name].install_wheel(wheel, EXTRAS[name]), EXTRAS))
    return environments
