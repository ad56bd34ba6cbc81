"""The README's router on a host of its own, and hosts that join it with the token that it has printed. Needs root."""

import json
import os
import re
import subprocess
import sys

from tests.vllm.support.readme import read_router_command

KVFERRY = (sys.executable, "-m", "kvferry.cli")


class ReadmeFleet:
    """Only the router's host has the state directory."""

    def __init__(self, site):
        self.site = site
        self.head = site.add_host("head")
        self.directory = f"{self.head.ip}:7000"
        self.url = f"http://{self.head.ip}:8080"
        self._environment = os.environ | {"KVFERRY_STATE_DIR": str(self.head.folder / "state")}
        self._start_router()
        self.token = re.search(r"KVFERRY_TOKEN=(\S+)", self.head.log.read_text())[1]

    def restart_router(self):
        self.head.stop(self._router)
        self._start_router()

    def run_command(self, *arguments):
        """Run a kvferry command on the router's host, without any setting, and return its output."""
        return self.head.run(*KVFERRY, *arguments, env=self._environment, check=False, stderr=subprocess.STDOUT)

    def list_states(self):
        return [each["state"] for each in json.loads(self.run_command("status", "--json"))["instances"]]

    def _start_router(self):
        num_starts = self.head.log.read_text().count("serving on")
        self._router = self.head.start(*KVFERRY, *read_router_command(self.directory), env=self._environment)
        self.site.wait_for(lambda: self.head.log.read_text().count("serving on") > num_starts)
