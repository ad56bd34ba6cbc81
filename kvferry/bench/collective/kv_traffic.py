"""Runs hand-offs between the ranks' own sidecars, from host memory, while other work is measured."""

from __future__ import annotations

import itertools
import math
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from statistics import mean
from typing import TypeVar

import numpy as np

from kvferry.bench.collective.config import BenchCollectiveConfig
from kvferry.bench.collective.group import Group
from kvferry.bench.collective.results import KvLoad
from kvferry.common.options import environment_of_children
from kvferry.errors import ConfigError, InternalError
from kvferry.transfer.fabric.netlink import list_addresses
from kvferry.workers.client import Client, KVSpec

T = TypeVar("T")

_SPEC = KVSpec("bench-collective", layers=4, heads=8, head_dim=128, dtype="float16")
_PAGE_SHAPE = (_SPEC.block_tokens, _SPEC.heads, _SPEC.head_dim)
_BLOCK_BYTES = _SPEC.layers * 2 * math.prod(_PAGE_SHAPE) * 2
# One hand-off is on the wire while the other is staged.
_NUM_LANES = 2
_LAST = b"last"


def find_address(interface: str) -> str:
    """Return the IP address on which this rank's sidecar listens. Raises ConfigError if there is none."""
    environment = environment_of_children()
    hint = "Name the fabric's interface with --kv-interface."
    if interface := interface or environment.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]:
        for address, name in {"127.0.0.1": "lo", **list_addresses()}.items():
            if name == interface:
                return address
        raise ConfigError(f"there is no interface {interface!r} with an IP address", hint=hint)
    try:
        family, kind, _, _, master = socket.getaddrinfo(environment.get("MASTER_ADDR"), 1, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as sock:
            sock.connect(master)  # This selects a route and sends nothing.
            return str(sock.getsockname()[0])
    except OSError as error:
        raise ConfigError("cannot find the route to MASTER_ADDR", why=str(error), hint=hint) from error


@contextmanager
def open_kv_traffic(config: BenchCollectiveConfig, group: Group, address: str, rate: int) -> Iterator[KvTraffic]:
    """Start this rank's sidecar with the cap ``rate``. All ranks must call this together."""
    listen = f"[{address}]:0" if ":" in address else f"{address}:0"
    options = {"listen": listen, "data_listen": listen, "path": config.kv_path, "max_send_rate": rate, "config": config.kv_config}
    with Client(_SPEC, sidecar=options, timeout=config.timeout) as client:
        yield KvTraffic(client, group, max(1, config.kv_bytes // _BLOCK_BYTES), rate)


class KvTraffic:
    """Sends to the same local rank on the next node, or to the next rank if there is only one node."""

    def __init__(self, client: Client, group: Group, num_blocks: int, rate: int) -> None:
        self._group = group
        self._rate = rate
        self._num_runs = 0
        self._blocks, *self._lanes = (range(part * num_blocks, (part + 1) * num_blocks) for part in range(1 + _NUM_LANES))
        self._kv = np.zeros((_SPEC.layers, 2, (1 + _NUM_LANES) * num_blocks, *_PAGE_SHAPE), np.uint16)
        self._sent = self._kv[:, :, :num_blocks]  # the same on every rank
        self._sent[:] = np.random.default_rng(0).integers(1 << 16, size=self._sent.shape, dtype=np.uint16)
        self._cache = client.register(self._kv.view(np.float16), staging_bytes=4 * _NUM_LANES * self._sent.nbytes)
        shift = (max(group.gather(group.local_rank)) + 1) % group.size or 1
        self._source = group.gather(self._cache.address)[group.rank - shift]

    def run_during(self, work: Callable[[], T]) -> tuple[T, KvLoad]:
        """Call ``work`` once KV flows on all ranks. Raises KvferryError if a hand-off fails or delivers wrong bytes."""
        self._num_runs += 1
        stop = threading.Event()
        flowing = threading.Event()
        started = time.perf_counter()
        pool = ThreadPoolExecutor(2 * _NUM_LANES)
        try:
            senders = [pool.submit(self._send, lane, stop) for lane in self._lanes]
            receivers = [pool.submit(self._receive, lane, flowing) for lane in self._lanes]
            for future in receivers:
                future.add_done_callback(lambda _: flowing.set())
            flowing.wait()
            for future in receivers:
                if future.done():
                    future.result()
            self._group.gather(None)
            result = work()
        finally:
            stop.set()
            pool.shutdown(wait=False)
        gbps = sum(future.result() for future in senders) / (time.perf_counter() - started) / 1e9
        paths = self._group.gather([path for future in receivers for path in future.result()])
        return result, KvLoad(self._rate, mean(self._group.gather(gbps)), sorted({path for each in paths for path in each}))

    def _send(self, lane: Sequence[int], stop: threading.Event) -> int:
        """Send until ``stop`` is set, and return the number of bytes."""
        nbytes = 0
        for name in self._generate_names(lane):
            is_last = stop.is_set()
            handoff = self._cache.send(name, len(lane))
            handoff.write(self._blocks, metadata=_LAST if is_last else b"")
            nbytes += sum(report.bytes for report in handoff.result())
            if is_last:
                break
        return nbytes

    def _receive(self, lane: Sequence[int], flowing: threading.Event) -> set[str]:
        """Receive until the sender's last hand-off, verify the blocks, and return the paths that were used."""
        paths: set[str] = set()
        for name in self._generate_names(lane):
            handoff = self._cache.receive(name, lane, self._source)
            paths.update(report.path.value for report in handoff.result())
            flowing.set()
            if handoff.metadata == _LAST:
                break
        if not np.array_equal(self._kv[:, :, lane], self._sent):
            raise InternalError(f"rank {self._group.rank} received wrong KV")
        return paths

    def _generate_names(self, lane: Sequence[int]) -> Iterator[str]:
        return (f"{self._num_runs}-{lane[0]}-{number}" for number in itertools.count())
