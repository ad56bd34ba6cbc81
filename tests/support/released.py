"""Checks out a released version from the repository's history, for mixed-version tests."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.daemons import ROOT

COMMIT = "0a052db"
COMMITS = (COMMIT, "7078a28", "fed1a3c", "4d4d3033", "944557f7", "45f9c3b9", "97bb76ba")
LATEST = "b9dbf204c"  # 0.8


def extract(directory, commit, *paths):
    """Write the ``paths`` of ``commit`` into ``directory``. A missing commit skips the test, and a missing path fails it."""
    git = shutil.which("git") or pytest.skip("needs git")
    if subprocess.run([git, "cat-file", "-e", commit], cwd=ROOT, capture_output=True, check=False).returncode:
        pytest.skip(f"needs commit {commit} in the git history")
    archive = subprocess.check_output([git, "archive", commit, *paths], cwd=ROOT)
    subprocess.run([shutil.which("tar"), "-x"], input=archive, cwd=directory, check=True)


def check_out(directory, commit=COMMIT, *other_paths):
    """Extract one of ``COMMITS``, and return a command prefix that makes Python import it. Skips without the history."""
    directory.mkdir()
    extract(directory, commit, "kvferry", "kvstore", "proto", "router", "transfer", "workers", *other_paths)
    _share_bytecode(directory, commit)
    shutil.copy(Path(__file__).with_name("released_site.py"), directory / "sitecustomize.py")
    # The tree has no compiled core, so it runs its pure-Python fallback.
    return ("env", f"--chdir={directory}", f"PYTHONPATH={directory}")


def _share_bytecode(directory, commit):
    """Let all checkouts of a commit use one bytecode cache. It stays valid, because their files have the commit's time."""
    for package in {path.parent for path in directory.rglob("*.py")}:
        cache = ROOT / "build/released-bytecode" / commit / package.relative_to(directory)
        cache.mkdir(parents=True, exist_ok=True)
        (package / "__pycache__").symlink_to(cache)
