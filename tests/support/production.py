"""Runs the commands of docs/deploy/production.md on loopback."""

import contextlib
import os
import shlex
import ssl
import subprocess
import sys
from pathlib import Path

import httpx

from tests.fakes.vllm import free_port
from tests.support.guides import read_blocks
from tests.workers.conftest import wait_until

(INIT,), (ROUTER, *VLLM), (_, VERIFY), (SGLANG_POOL,), SGLANG, (HELM,) = (
    [shlex.split(line) for line in block.splitlines()] for block in read_blocks("deploy/production.md", "sh")
)


class Production(contextlib.ExitStack):
    """The folders of ``kvferry init`` in ``folder``, and the processes that were started there."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.address = f"127.0.0.1:{free_port()}"
        inherited = {name: value for name, value in os.environ.items() if not name.endswith("_KEY")}
        self._options = {"cwd": folder, "env": inherited | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}}
        # Tests run in parallel, so they cannot have the default ports.
        self.run(*(word.replace("ROUTER", self.address) for word in INIT), f"--directory=127.0.0.1:{free_port()}")

    def run(self, *command):
        result = subprocess.run(command, capture_output=True, text=True, check=False, **self._options)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def start(self, name, *command):
        log = self.folder / f"{name}.log"
        with log.open("wb") as output:
            self.callback(self.enter_context(subprocess.Popen(command, stdout=output, stderr=output, **self._options)).terminate)
        return log

    def start_router(self):
        log = self.start("router", *ROUTER)
        wait_until(lambda: "admin API on" in log.read_text())
        return log

    def connect(self, holder):
        """Return an HTTPS client with the API key in the folder ``holder``."""
        trust = ssl.create_default_context(cafile=self.folder / "fleet/client/ca.crt")
        headers = {"authorization": f"Bearer {(self.folder / 'fleet' / holder / 'api-key').read_text()}"}
        client = httpx.Client(base_url=f"https://{self.address}", verify=trust, headers=headers, timeout=120, trust_env=False)
        return self.enter_context(client)


def list_warnings(log):
    """Return kvferry's warnings and errors in a log, except those that a busy machine causes."""
    lines = [line for line in log.read_text().splitlines() if "WARNING" in line or "ERROR" in line]
    return [line for line in lines if "kvferry." in line and "did not run for" not in line]
