"""Checks out a released version from the repository's history, for mixed-version tests."""

import shutil
import subprocess

import pytest

from tests.support.daemons import ROOT

COMMIT = "0a052db"
COMMITS = (COMMIT, "7078a28", "fed1a3c", "4d4d3033")


def check_out(directory, commit=COMMIT, *other_paths):
    """Extract one of ``COMMITS``, and return a command prefix that makes Python import it. Skips without the history."""
    git = shutil.which("git") or pytest.skip("needs git")
    packages = ("kvferry", "kvstore", "proto", "router", "transfer", "workers", *other_paths)
    archive = subprocess.run([git, "archive", commit, *packages], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"needs commit {commit} in the git history")
    directory.mkdir()
    subprocess.run([shutil.which("tar"), "-x"], input=archive.stdout, cwd=directory, check=True)
    # The tree has no compiled core, so it runs its pure-Python fallback.
    return ("env", f"--chdir={directory}", "--unset=KVFERRY_REQUIRE_CORE", f"PYTHONPATH={directory}")
