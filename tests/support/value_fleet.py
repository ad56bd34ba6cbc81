"""Sidecar processes that share values through a router's directory, all on this host."""

from __future__ import annotations

import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import kvferry

_BLOCK_BYTES = 4096


class Process:
    """A ``kvferry`` command that is ready once it has logged ``ready_text``."""

    def __init__(self, log: Path, ready_text: str, *arguments: str) -> None:
        self._log = log
        self._ready_text = ready_text
        self._command = [sys.executable, "-m", "kvferry.cli", *arguments]
        self.start()

    def start(self) -> None:
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(self._command, stdout=log, stderr=log)

    def wait_until_ready(self) -> None:
        while self._ready_text not in self._log.read_text():
            try:
                self.process.wait(0.02)
            except subprocess.TimeoutExpired:
                continue
            raise RuntimeError(self._log.read_text())

    def freeze(self) -> None:
        self.process.send_signal(signal.SIGSTOP)

    def thaw(self) -> None:
        self.process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class ValueFleet(ExitStack):
    """Closes its clients and kills its processes at the end of the context."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self.sidecars: dict[str, Process] = {}
        self._directory = f"unix:{folder}/directory.sock"
        listeners = ("--host=127.0.0.1", "--port=0", f"--directory-listen={self._directory}")
        self.router = self._run("router", "serving on", "router", *listeners)
        self.router.wait_until_ready()

    def start(self, name: str, *, has_disk: bool = False, has_directory: bool = True) -> None:
        flags = [f"--node={name}", f"--socket-dir={self.folder / name}", "--pool-bytes=1MiB", "--store-bytes=64MiB"]
        if has_directory:
            flags.append(f"--directory={self._directory}")
        if has_disk:
            flags += [f"--disk-dir={self.folder / f'disk-{name}'}", "--disk-bytes=64MiB"]
        self.sidecars[name] = self._run(name, "ready for an engine", "daemon", *flags)

    def connect(self, name: str, local_rank: int = 0) -> kvferry.Client:
        self.sidecars[name].wait_until_ready()
        client = self.enter_context(
            kvferry.Client(None, self.folder / name, value_block_bytes=_BLOCK_BYTES, local_rank=local_rank)
        )
        client.get_values([])
        return client

    def _run(self, name: str, ready_text: str, *arguments: str) -> Process:
        process = Process(self.folder / f"{name}.log", ready_text, *arguments)
        self.callback(process.kill)
        return process
