"""Finding pyverbs, in processes of their own: what is imported once stays."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import sys
from kvferry.errors import ConfigError
from kvferry.transfer.verbs.binding import load
sys.path[:] = [each for each in sys.path if "site-packages" not in each]  # Other suites install pyverbs there.
try:
    load(sys.argv[1:])
except ConfigError as error:
    print(error)
"""


def loaded_from(folder: Path) -> str:
    return subprocess.run([sys.executable, "-c", SCRIPT, str(folder)], capture_output=True, text=True, check=True).stdout


def test_missing_pyverbs_error_gives_the_install_command(tmp_path: Path) -> None:
    assert "apt-get install python3-pyverbs" in loaded_from(tmp_path)


def test_pyverbs_built_for_another_python_version_is_named_in_the_load_error(tmp_path: Path) -> None:
    (tmp_path / "pyverbs").mkdir()
    (tmp_path / "pyverbs/__init__.py").touch()
    (tmp_path / "pyverbs/device.cpython-27-x86_64-linux-gnu.so").touch()
    said = loaded_from(tmp_path)
    assert "device.cpython-27-x86_64-linux-gnu.so may not match Python" in said


def test_loading_pyverbs_from_a_directory_does_not_make_its_other_packages_importable(tmp_path: Path) -> None:
    (tmp_path / "pyverbs").mkdir()
    (tmp_path / "pyverbs/__init__.py").touch()
    (tmp_path / "pyverbs/device.py").touch()
    (tmp_path / "kvferry_neighbour.py").touch()
    script = f"{SCRIPT}\nimport pyverbs.device\nprint(pyverbs.device.__file__)\nimport kvferry_neighbour"
    done = subprocess.run([sys.executable, "-c", script, str(tmp_path)], capture_output=True, text=True, check=False)
    assert done.stdout.strip() == str(tmp_path / "pyverbs/device.py")
    assert "No module named 'kvferry_neighbour'" in done.stderr


@pytest.mark.parametrize("module", ["__init__", "device"])
def test_any_exception_while_importing_pyverbs_is_reported_with_its_message(module: str, tmp_path: Path) -> None:
    (tmp_path / "pyverbs").mkdir()
    (tmp_path / "pyverbs/__init__.py").touch()
    (tmp_path / f"pyverbs/{module}.py").write_text("raise ValueError('Context size changed')")
    assert "cannot load pyverbs: ValueError: Context size changed" in loaded_from(tmp_path)


def test_pyverbs_cannot_configure_the_root_logger(tmp_path: Path) -> None:
    (tmp_path / "pyverbs").mkdir()
    (tmp_path / "pyverbs/__init__.py").touch()
    (tmp_path / "pyverbs/device.py").write_text("import logging; logging.basicConfig(level=logging.INFO)")
    script = f"{SCRIPT}\nimport logging\nprint(logging.root.handlers, logging.root.level)"
    done = subprocess.run([sys.executable, "-c", script, str(tmp_path)], capture_output=True, text=True, check=True)
    assert done.stdout == "[] 30\n"
