"""Installs the wheel into empty environments, without constraints.txt.

pip chooses the newest versions that our ranges allow. ``KVFERRY_TEST_VERSIONS=oldest`` selects their lower bounds instead.
"""

import importlib.metadata
import os
import subprocess
import sys
import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.version import Version

ROOT = Path(__file__).parents[3]
PYTHON = os.environ.get("KVFERRY_TEST_PYTHON", sys.executable)
IS_OLDEST = os.environ.get("KVFERRY_TEST_VERSIONS") == "oldest"
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
# The first two are separate because a dependency of another extra can narrow a range and hide that it is wrong.
EXTRAS = {"base": (), "router": ("router",), "full": ("router", "worker", "redis", "object", "otel", "sim")}


class Environment:
    """A virtual environment whose commands see neither the checkout nor a compiler."""

    def __init__(self, home, python=PYTHON):
        self.home = home
        self.python = home / "venv/bin/python"
        self.variables = {"PATH": f"{home}/venv/bin", "HOME": str(home), "HF_HUB_OFFLINE": "1"}
        self.variables["KVFERRY_STATE_DIR"] = str(home.parent / "state")  # The environments belong to one user.
        subprocess.run([python, "-m", "venv", "--without-pip", home / "venv"], check=True)

    def install(self, *requirements):
        pip = [sys.executable, "-m", "pip", "--python", self.python, "install", "--quiet", "--no-compile", "--only-binary=:all:"]
        subprocess.run([*pip, *requirements], check=True, cwd=self.home, env=os.environ | {"PYTHONPATH": ""})

    def install_wheel(self, wheel, extras):
        if "worker" in extras and not IS_OLDEST:
            self._borrow_torch()
        pins = pin_lower_bounds(list_requirements(extras)) if IS_OLDEST else ()
        self.install(f"{wheel}[{','.join(extras)}]" if extras else wheel, *pins)

    def install_mock_engine(self, wheel):
        """Install the wheel with the ``worker`` extra, except for what only a real model needs."""
        requirements = [each for each in list_requirements(["worker"]) if Requirement(each).name not in ("torch", "transformers")]
        self.install(wheel, *(pin_lower_bounds(requirements) if IS_OLDEST else requirements))

    def start(self, *command):
        return subprocess.Popen(command, cwd=self.home, env=self.variables)

    def run(self, *command, **variables):
        """Run a command that must succeed, and return its output."""
        return subprocess.check_output(command, cwd=self.home, env=self.variables | variables, text=True)

    def _borrow_torch(self):
        """Link this process's CPU build of torch if it fits the interpreter. PyPI's newest is a CUDA build of several GB."""
        site = self.home / f"venv/lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages"
        if site.exists():
            for path in Path(importlib.metadata.distribution("torch").locate_file("")).glob("*torch*"):
                (site / path.name).symlink_to(path)


def list_requirements(extras):
    project = PYPROJECT["project"]
    return [*project["dependencies"], *(line for extra in extras for line in project["optional-dependencies"][extra])]


def pin_lower_bounds(requirements):
    """Return ``NAME==VERSION`` for the highest lower bound that ``requirements`` give each package. All must have one."""
    bounds = {}
    for requirement in map(Requirement, requirements):
        is_needed = requirement.marker is None or requirement.marker.evaluate()
        if is_needed and requirement.name != "kvferry":
            [bound] = [Version(clause.version) for clause in requirement.specifier if clause.operator == ">="]
            bounds[requirement.name] = max(bound, bounds.get(requirement.name, bound))
    return [f"{name}=={bound}" for name, bound in bounds.items()]
