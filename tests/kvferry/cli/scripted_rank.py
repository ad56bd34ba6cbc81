"""Stands in for the doctor's rank process. A script, ``FAULT:PATH:STEP:GPU:CALL``, says how and when it fails."""

import os
import signal
import sys
from collections import Counter
from contextlib import suppress
from multiprocessing.connection import Connection

from kvferry.cli.checks.device_paths.verdict import Failure, Fault

RATES = {"staged": 1e9, "rdma": 4e9, "nixl": 3e9}


class ScriptedRank:
    def __init__(self, script):
        self._fault, *self._when = script.split(":")

    def call(self, method, arguments):
        result = None
        if method == "open":
            self._gpu = arguments[0]
            self._path = arguments[2].value
            self._num_calls = Counter()
            result = (7100, 8)
        elif method == "prepare":
            self._source = arguments[1]
        elif method == "transfer" and self._source:
            result = RATES[self._path], f"{self._path}-carrier", ""
        self._num_calls[method] += 1
        if self._when != [self._path, method, str(self._gpu), str(self._num_calls[method])]:
            return result
        if self._fault in ("crashed", "hung"):
            assert __name__ == "__main__"
            print("last \x1b[2J words", flush=True)
            os.kill(os.getpid(), signal.SIGKILL if self._fault == "crashed" else signal.SIGSTOP)
        return Failure(Fault(self._fault), "as \x1b scripted")


class ScriptedRanks:
    """Stands in for ``Ranks``, without processes."""

    def __init__(self, script, count):
        self._ranks = [ScriptedRank(script) for _ in range(count)]

    def call(self, method, arguments, deadline):
        return [rank.call(method, each) for rank, each in zip(self._ranks, arguments, strict=True)]

    def close(self):
        pass


if __name__ == "__main__":
    rank = ScriptedRank(sys.argv[1])
    connection = Connection(int(sys.argv[2]))
    with suppress(EOFError):
        while True:
            connection.send(rank.call(*connection.recv()))
