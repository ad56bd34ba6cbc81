"""Runs a sidecar as a process for the erase tests over SeaweedFS."""

import subprocess
import sys

from tests.workers.conftest import wait_until

KVFERRY = (sys.executable, "-m", "kvferry.cli")


class Process:
    def __init__(self, path, ready, *arguments):
        self.path = path
        self._ready = ready
        self._arguments = arguments

    def start(self):
        log = self.path.with_suffix(".log")
        with log.open("w") as output:
            self.process = subprocess.Popen([*KVFERRY, *self._arguments], stderr=output)
        wait_until(lambda: self._ready in log.read_text() or self.process.poll() is not None)
        assert self.process.poll() is None, log.read_text()

    def stop(self):
        self.process.terminate()
        self.process.wait()
