"""Child processes import their parent's copy of kvferry."""

import re
import subprocess
import sys

import pytest

import kvferry
from kvferry.common.installation import PACKAGE_DIR, build_module_command
from tests.workers.conftest import SPEC

# It reports which copy it imports, and which one its own child does, as the ranks of an engine would.
REPORTER = """
import multiprocessing, sys, kvferry

def report():
    print(kvferry.__path__[0], *sys.argv[1:], flush=True)

if __name__ == "__main__":
    report()
    child = multiprocessing.get_context("spawn").Process(target=report)
    child.start()
    child.join()
    sys.exit(7)
"""
PARENT = """
import subprocess, sys
from kvferry.common.installation import build_module_command
sys.exit(subprocess.call(build_module_command("kvferry.reporter", "--flag"), cwd="/"))
"""


@pytest.fixture
def checkout(tmp_path):
    """A folder with packages that must not be imported."""
    for name in ("kvferry", "grpc"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "__init__.py").write_text("raise SystemExit('imported the wrong copy')")
    return tmp_path


@pytest.mark.slow
def test_sidecar_imports_nothing_from_the_working_directory(checkout, monkeypatch):
    monkeypatch.chdir(checkout)
    with kvferry.Client(SPEC) as client:
        assert client.lookup([1]) == 0


def test_child_ignores_another_copy_on_pythonpath(checkout, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(checkout))
    subprocess.run(build_module_command("kvferry.common.backoff"), check=True)


def test_descendants_import_a_copy_that_the_parent_found_in_its_working_directory(tmp_path):
    copy = tmp_path / "kvferry"
    copy.mkdir()
    for name in ("__init__.py", "common"):
        (copy / name).symlink_to(PACKAGE_DIR / name)
    (copy / "reporter.py").write_text(REPORTER)
    ran = subprocess.run([sys.executable, "-c", PARENT], cwd=tmp_path, stdout=subprocess.PIPE, text=True, check=False)
    assert ran.stdout.splitlines() == [f"{copy} --flag"] * 2
    assert ran.returncode == 7


def test_no_module_builds_its_own_python_command():
    # Messages may name the interpreter, and isolated scripts (-I) import only the standard library.
    command = re.compile(r'sys\.executable(?!\)?\}|, "-I")')
    sources = list(PACKAGE_DIR.glob("*.py"))
    for package in PACKAGE_DIR.iterdir():  # rglob does not follow the links among them.
        sources += package.rglob("*.py")
    sources.remove(PACKAGE_DIR / "proto/generate.py")  # It runs protoc in an environment without kvferry.
    builders = [path for path in sources if command.search(path.read_text())]
    assert builders == [PACKAGE_DIR / "common/installation.py"], "use build_module_command"
