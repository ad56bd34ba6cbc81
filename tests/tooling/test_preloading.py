"""A preloaded process behaves like one that was started normally."""

import os
import signal
import subprocess
import sys

import pytest

from tests.support.preloading import Preloaded

PROGRAM = """
import os, sys
was_loaded = "settings" in sys.modules
import settings
print(sys.argv[1:], input(), settings.EARLY, os.getenv("LATE"), os.getppid(), os.getpgrp() == os.getpid(), os.getcwd())
print(os.listdir("/proc/self/fd"))
print(was_loaded, end="", file=sys.stderr)
sys.exit(3)
"""


@pytest.mark.parametrize("program", [("-m", "program"), ("-c", PROGRAM)], ids=["module", "code"])
def test_process_forked_with_preloaded_imports_behaves_like_a_normally_started_one(tmp_path, pytestconfig, monkeypatch, program):
    monkeypatch.delenv("KVFERRY_TEST_PRELOAD", raising=False)
    (tmp_path / "settings.py").write_text("import os; EARLY = os.getenv('EARLY')")
    (tmp_path / "program.py").write_text(PROGRAM)
    preloaded = Preloaded(sys.executable, "settings", late=["LATE"])
    for variables, group in ({"LATE": "1"}, None), ({}, 0), ({"EARLY": "2", "LATE": "2"}, None):
        options = {"env": {**os.environ, "PYTHONPATH": str(pytestconfig.rootpath), **variables}, "cwd": tmp_path}
        normal, forked = (
            subprocess.run(
                [python, *program, "a b"], input=b"in", capture_output=True, process_group=group, check=False, **options
            )
            for python in (sys.executable, preloaded)
        )
        assert (forked.returncode, forked.stdout, forked.stderr) == (3, normal.stdout, b"True")
    with subprocess.Popen([preloaded, "-m", "program"], stdin=subprocess.PIPE, **options) as process:
        process.terminate()
        assert process.wait() == -signal.SIGTERM
