"""Runs the store's simulation from a test."""

import subprocess
import sys
from pathlib import Path


def simulate(*arguments):
    """Run the simulation in its own process, because it replaces functions of ``os`` and fixes the hash seed."""
    command = [sys.executable, "-m", "tests.sim.store", *arguments]
    return subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)
