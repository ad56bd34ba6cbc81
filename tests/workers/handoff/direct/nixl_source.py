"""A process that registers random bytes with NIXL and serves reads until its stdin closes."""

import pickle
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np

from kvferry.workers.device.base import HostDevice
from kvferry.workers.handoff.direct.nixl import NixlReader

NBYTES = 4 << 20


def make_allocations(seed):
    return [np.random.default_rng([seed, index]).integers(1, 256, NBYTES, np.uint8) for index in range(2)]


def open_reader(allocations, device=None):
    return NixlReader(device or HostDevice(), SimpleNamespace(allocations=allocations))


class Source:
    def __init__(self, seed):
        self.expected = make_allocations(seed)
        command = [sys.executable, "-m", "tests.workers.handoff.direct.nixl_source", str(seed)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=Path(__file__).parents[4])
        self.metadata, self.addresses = pickle.load(self.process.stdout)  # noqa: S301

    def close(self):
        self.process.kill()
        self.process.communicate()


def main():
    allocations = make_allocations(int(sys.argv[1]))
    reader = open_reader(allocations)
    sys.stdout.buffer.write(pickle.dumps((reader.metadata, [each.ctypes.data for each in allocations])))
    sys.stdout.flush()
    sys.stdin.read()


if __name__ == "__main__":
    main()
