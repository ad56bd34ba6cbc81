"""The peer of a transport: in this process, or on another host, where this module runs as a program.

That one takes a JSON array a line, [number of the peer, method, arguments], and answers with a line. Memory is named by the
process and descriptor that has it: hosts are network namespaces of one kernel.
"""

from __future__ import annotations

import itertools
import json
import mmap
import os
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path as FilePath
from typing import Any, Protocol

import numpy as np

from kvferry.clock import SystemClock
from kvferry.common.refusals import Refusals
from kvferry.errors import KvferryError, Where
from kvferry.handoff import DataEndpoint, PagesReady
from kvferry.transfer.receiver import Receiver
from kvferry.transfer.regions import Regions
from kvferry.types import Epoch, GrantId
from tests.support.credentials import join_local_fleet
from tests.transfer.devices import PORTS
from tests.transfer.transports.target_rig import FINGERPRINT, HOST, LAYOUT, PATIENCE, address


def wait_until(condition: Any) -> None:
    """What other threads do is waited for by looking."""
    clock = SystemClock()
    end = clock.now() + PATIENCE
    while not condition():
        assert clock.now() < end, "what was waited for did not happen"
        time.sleep(0.001)  # Spinning would keep the GIL from those threads.


class FarEnd(Protocol):
    endpoint: DataEndpoint

    def open_window(self, grant: int, epoch: int, starts: list[int], lengths: list[int]) -> None: ...

    def close_window(self, grant: int) -> None: ...

    def tags(self, count: int) -> list[bytes]: ...

    def given_up(self) -> list[tuple[int, int]]: ...

    def links(self) -> int: ...

    def lose(self) -> None: ...

    def close(self) -> None: ...


class _Ears:
    """A gate that hears of everything and decides nothing."""

    def __init__(self) -> None:
        self.arrivals: list[bytes] = []
        self.failed: list[tuple[GrantId, Epoch, KvferryError]] = []

    def arrived(self, grant: GrantId, epoch: Epoch, span: PagesReady, nbytes: int, source: object) -> None:
        values = (span.first_layer, span.layers, span.first_token, span.tokens)
        self.arrivals.append(b"".join(value.to_bytes(4, "little") for value in values))

    def vouched(self, grant: GrantId, epoch: Epoch, checksums: Sequence[int] | None, writer: Where, source: object) -> None:
        """No window here asks for checksums."""

    def quiet(self, grant: GrantId, epoch: Epoch) -> None:
        """Nothing waits for it."""

    def peer_failed(self, grant: GrantId, epoch: Epoch, error: KvferryError) -> None:
        self.failed.append((grant, epoch, error))


class LocalFarEnd:
    """``process`` has both regions as descriptors ``fds``. ``rdma``: by devices too."""

    def __init__(self, process: int, fds: list[int], nbytes: int, unix: str, listen: str, *, rdma: bool) -> None:
        self._regions = Regions(ports=PORTS if rdma else ())
        self._files = [os.open(f"/proc/{process}/fd/{fd}", os.O_RDWR | os.O_CLOEXEC) for fd in fds]
        for fd in self._files:
            memory = np.frombuffer(mmap.mmap(fd, nbytes), dtype=np.uint8)
            self._regions.register(memory, fd)
        self._ears = _Ears()
        where = (FilePath(unix), f"{listen}:0")
        self._receiver = Receiver(address("target"), FINGERPRINT, LAYOUT, self._regions, self._ears, *where, Refusals())
        self.endpoint = DataEndpoint(HOST, unix, f"{listen}:{self._receiver.tcp_port}")

    def open_window(self, grant: int, epoch: int, starts: list[int], lengths: list[int]) -> None:
        self._regions.endpoint.open_window(grant, epoch, 0, np.array(starts, np.uint64), np.array(lengths, np.uint64))

    def close_window(self, grant: int) -> None:
        self._regions.endpoint.close_window(grant)

    def tags(self, count: int) -> list[bytes]:
        wait_until(lambda: len(self._ears.arrivals) >= count)
        return list(self._ears.arrivals)

    def given_up(self) -> list[tuple[int, int]]:
        wait_until(lambda: bool(self._ears.failed))
        return [(grant, epoch) for grant, epoch, _ in self._ears.failed]

    def links(self) -> int:
        return len(self._receiver._peers)

    def lose(self) -> None:
        self._receiver.close()

    def close(self) -> None:
        self._receiver.close()
        self._regions.close()
        for fd in self._files:
            os.close(fd)


class FarHost:
    """A process started by ``command``, such as ("ip", "netns", "exec", "B"), in which peers are made."""

    def __init__(self, *command: str) -> None:
        join_local_fleet()
        module = [sys.executable, "-m", "tests.transfer.transports.far_end"]
        self._process = subprocess.Popen([*command, *module], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._lock = threading.Lock()
        self._numbers = itertools.count()

    def make(self, *arguments: object, rdma: bool) -> FarEnd:
        """As the constructor of :class:`LocalFarEnd`."""
        number = next(self._numbers)
        return _Proxy(self, number, self.ask(number, "make", *arguments, rdma))

    def ask(self, number: int, method: str, *arguments: object) -> Any:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        with self._lock:
            print(json.dumps([number, method, arguments]), file=self._process.stdin, flush=True)
            return json.loads(self._process.stdout.readline())

    def close(self) -> None:
        self._process.communicate()


class _Proxy:
    def __init__(self, host: FarHost, number: int, endpoint: list[str]) -> None:
        self.endpoint = DataEndpoint(*endpoint)
        self._host = host
        self._number = number

    def open_window(self, grant: int, epoch: int, starts: list[int], lengths: list[int]) -> None:
        self._host.ask(self._number, "open_window", grant, epoch, starts, lengths)

    def close_window(self, grant: int) -> None:
        self._host.ask(self._number, "close_window", grant)

    def tags(self, count: int) -> list[bytes]:
        return [bytes.fromhex(tag) for tag in self._host.ask(self._number, "tags", count)]

    def given_up(self) -> list[tuple[int, int]]:
        return [(grant, epoch) for grant, epoch in self._host.ask(self._number, "given_up")]

    def links(self) -> int:
        return int(self._host.ask(self._number, "links"))

    def lose(self) -> None:
        self._host.ask(self._number, "lose")

    def close(self) -> None:
        self._host.ask(self._number, "close")


def _serve() -> None:
    join_local_fleet()
    made: dict[int, LocalFarEnd] = {}
    for line in sys.stdin:
        number, method, arguments = json.loads(line)
        if method == "make":
            *rest, rdma = arguments
            made[number] = LocalFarEnd(*rest, rdma=rdma)
            endpoint = made[number].endpoint
            answer: Any = [endpoint.host, endpoint.unix, endpoint.tcp]
        else:
            answer = getattr(made[number], method)(*arguments)
            if method == "tags":
                answer = [tag.hex() for tag in answer]
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    _serve()
