"""A process with the real engines or receivers of many ranks, which counts its own OS threads and memory windows."""

import os
import pickle
import random
import signal
import subprocess
import sys
import threading
import time
from functools import partial
from pathlib import Path as FilePath

from kvferry.clock import SystemClock
from kvferry.common import open_files
from kvferry.config.rdma_settings import DEFAULT_RDMA
from kvferry.transfer.engine import Engine
from kvferry.transfer.integrity.checksummer import Checksummer
from kvferry.transfer.protocol.wire import Identity
from kvferry.transfer.regions import Regions
from kvferry.transfer.setup_threads import OUTBOUND
from kvferry.transfer.transports.paths import transports
from kvferry.types import Path
from tests.support.credentials import join_local_fleet
from tests.transfer.ferry_rig import POLICIES, ROOT, Source, digest
from tests.transfer.transports import target_rig
from tests.transfer.transports.target_rig import FINGERPRINT, HOST, SharedArena, Target, address

RANKS_PER_SIDECAR = 8
SECONDS = 300.0


def read(pipe):
    return pickle.load(pipe)  # noqa: S301 - only this module writes to it


def count_threads(pid="self"):
    return len(os.listdir(f"/proc/{pid}/task"))  # noqa: PTH208


class Ranks:
    """Runs in the child. With RDMA it uses the no-op provider, which moves no pages."""

    def __init__(self, folder, path, layout):
        self.folder = folder
        self.path = path
        self.layout = layout
        self.sources = []
        self.targets = []
        self.max_threads = self.max_windows = 0
        self._count_windows = int
        target_rig.PORTS = ()
        open_files.raise_limit()
        if path is Path.RDMA:
            self._install_provider()
        threading.Thread(target=self._sample, daemon=True).start()

    def _install_provider(self):
        from kvferry.bench.handoff.noop import NoopProvider
        from kvferry.kvstore.daemon.pools import memory
        from kvferry.native import _core
        from kvferry.transfer.verbs import served

        NoopProvider(self.folder).install()
        target_rig.PORTS = memory.allowed_ports(None, None, DEFAULT_RDMA)
        served._BYTES_PER_SPARE_WINDOW = 1  # as for a pool of real size
        self._count_windows = _core.NoopPair.count_windows

    def _sample(self):
        while True:
            self.get_peaks()
            time.sleep(0.02)

    def get_peaks(self):
        self.max_threads = max(self.max_threads, count_threads())
        self.max_windows = max(self.max_windows, self._count_windows())
        return self.max_threads, self.max_windows

    def add_targets(self, count):
        for rank in range(count):
            (folder := self.folder / f"d{rank}").mkdir()
            self.targets.append(Target.make(folder, self.layout, name=f"d{rank}", life=100 + rank // RANKS_PER_SIDECAR))

    def add_sources(self, count):
        for rank in range(count):
            arena = SharedArena(self.layout.pool_bytes, seed=rank)
            regions = Regions(ports=target_rig.PORTS)
            regions.register(arena.bytes, arena.fd)
            ours = address(f"p{rank}")
            clock = SystemClock()
            checks = Checksummer(self.layout, regions, 0)
            paths = transports(Identity(ours, self.layout, FINGERPRINT), regions, clock)
            engine = Engine(ours, self.layout, paths, POLICIES[self.path], HOST, clock, random.Random(rank), checks=checks)
            self.sources.append(Source(self.layout, arena, engine))

    def open_grants(self, wanted):
        """Return a ticket for each (target rank, number of tokens, checksum interval)."""
        open_grant = lambda target, tokens, every: target.ticket(target.gate.open(tokens, 0, SECONDS, 7, every))  # noqa: E731
        return [open_grant(self.targets[rank], tokens, every) for rank, tokens, every in wanted]

    def send(self, orders):
        """Start all of (source rank, ticket) at once, as a sidecar would. Return the digests of their pages."""

        def start(source, ticket):
            blocks = source.blocks(ticket.grant.tokens)
            (handoff := source.engine.open(ticket, blocks, SECONDS)).send_all()
            return handoff, digest(source.pages(blocks, ticket.grant.tokens))

        jobs = [OUTBOUND.submit(each.target.incarnation, partial(start, self.sources[rank], each)) for rank, each in orders]
        started = [job.result() for job in jobs]
        assert {handoff.future.result().path for handoff, _ in started} == {self.path}
        return [sent for _, sent in started]

    def receive(self, tickets):
        """Wait for the grants, and return the digests of their pages."""
        targets = {target.address: target for target in self.targets}
        for ticket in tickets:
            targets[ticket.target].gate.wait_complete(ticket.grant)
        return [digest(targets[ticket.target].pages(ticket.grant)) for ticket in tickets]

    def count_links(self):
        return sum(len(target.receiver._peers) for target in self.targets)


class RanksProcess:
    """Calls the methods of :class:`Ranks` in a child process."""

    def __init__(self, folder: FilePath, path, layout):
        command = [sys.executable, "-m", __name__]
        environ = {**os.environ, "OMP_NUM_THREADS": "1"}
        self._child = subprocess.Popen(command, cwd=ROOT, env=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._write((folder, path, layout))

    def __enter__(self):
        return self

    def __exit__(self, *details):
        self.kill()
        self._child.__exit__(*details)

    def call(self, method, *arguments):
        self._write((method, arguments))
        return read(self._child.stdout)

    def freeze(self):
        self._child.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self._child.pid, os.WSTOPPED)

    def kill(self):
        self._child.kill()

    def _write(self, message):
        pickle.dump(message, self._child.stdin)
        self._child.stdin.flush()


def main():
    join_local_fleet()
    ranks = Ranks(*read(sys.stdin.buffer))
    while True:
        method, arguments = read(sys.stdin.buffer)
        pickle.dump(getattr(ranks, method)(*arguments), sys.stdout.buffer)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
