"""Ranks that read KV with NIXL or Mooncake, one batch for each hand-off, with settings that are tuned for the link."""

from __future__ import annotations

import importlib
import os
import time
from collections.abc import Collection, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from kvferry.bench.handoff.drivers.concurrent import POLL_SECONDS, ConcurrentRank, Handoff
from kvferry.bench.handoff.drivers.nixl_rank import list_variables
from kvferry.bench.handoff.shaped.namespaces import remount_sysfs
from kvferry.bench.handoff.shaped.network import HOST_DEVICE
from kvferry.bench.transfer.memory import Region
from kvferry.common.options import set_foreign_variables
from kvferry.layout import Layout
from kvferry.types import Path

_NIXL_SPLIT_PAGES = 64
_MOONCAKE_WORKERS = 10  # as in vLLM's connector
_MOONCAKE_VARIABLES = {
    "MC_LOG_LEVEL": "ERROR",
    "MC_FORCE_TCP": "1",
    "MC_TCP_ENABLE_CONNECTION_POOL": "1",
    "MC_TCP_LANES_PER_PEER": "16",  # its maximum
    "MC_TCP_MAX_QUEUED_TRANSFERS_PER_PEER": "65535",
}
_SPINNING_NICENESS = 10


class LibrarySpec(NamedTuple):
    """Start-up parameters of a rank.

    Attributes:
        memory: The PID and file descriptor of its KV cache.
        min_flows: The number of connections that it must open to fill its share of the link.
    """

    address: str
    layout: Layout
    memory: tuple[int, int]
    min_flows: int


class _LibraryRank(ConcurrentRank):
    def __init__(self, spec: LibrarySpec) -> None:
        self._layout = spec.layout
        self._page_bytes = spec.layout.block_bytes // spec.layout.layers
        self._region = Region.of(*spec.memory, spec.layout.pool_bytes)

    def _list_pages(self, blocks: Sequence[int]) -> npt.NDArray[np.int64]:
        first_pages = np.arange(self._layout.layers, dtype=np.int64) * self._layout.blocks
        return np.add.outer(first_pages, blocks).ravel()

    def _list_addresses(self, base: int, blocks: Sequence[int]) -> npt.NDArray[np.int64]:
        return base + self._list_pages(blocks) * self._page_bytes


class NixlReader(_LibraryRank):
    """Busy-polls on both ends. A UCX worker has one connection to a peer, so more flows take NIXL's pool of worker threads."""

    def __init__(self, spec: LibrarySpec) -> None:
        super().__init__(spec)
        remount_sysfs()  # UCX finds its devices there.
        set_foreign_variables({**list_variables(Path.TCP), "UCX_NET_DEVICES": HOST_DEVICE})
        api = importlib.import_module("nixl_cu12._api")
        config = api.nixl_agent_config(enable_prog_thread=False, backends=[])
        self._nixl: Any = api.nixl_agent(f"{spec.address}-{spec.layout.tp_rank}", config)
        thread_pool = {"num_threads": str(spec.min_flows), "split_batch_size": str(_NIXL_SPLIT_PAGES)}
        self._nixl.create_backend("UCX", thread_pool if spec.min_flows > 1 else {})
        self._nixl.register_memory([(self._region.address, self._region.size, 0, "")], "DRAM")
        self._transfers: dict[str, Any] = {}
        self._num_offered = 0

    def locate(self) -> tuple[bytes, int]:
        return self._nixl.get_agent_metadata(), self._region.address

    def connect(self, senders: Sequence[Sequence[tuple[bytes, int]]]) -> None:
        peers = [ranks[self._layout.tp_rank] for ranks in senders]
        self._local = self._prepare_pages("NIXL_INIT_AGENT", self._region.address)
        self._remotes = [self._prepare_pages(self._nixl.add_remote_agent(metadata), base) for metadata, base in peers]

    def offer(self, handoffs: Sequence[Handoff]) -> None:
        self._num_offered = len(handoffs)

    def wait_until_sent(self) -> None:
        while self._num_offered:
            self._num_offered -= sum(map(len, self._nixl.get_new_notifs().values()))
            os.sched_yield()

    def start_load(self, handoff: Handoff) -> None:
        target = self._list_pages(handoff.target).astype(np.int32)
        source = self._list_pages(handoff.source).astype(np.int32)
        remote = self._remotes[handoff.sender]
        handle = self._nixl.make_prepped_xfer("READ", self._local, target, remote, source, notif_msg=handoff.name.encode())
        self._nixl.transfer(handle)
        self._transfers[handoff.name] = handle

    def poll_loads(self) -> Collection[str]:
        os.sched_yield()
        states = {name: self._nixl.check_xfer_state(handle) for name, handle in self._transfers.items()}
        if "ERR" in states.values():
            raise RuntimeError("a NIXL transfer failed")
        ended = [name for name, state in states.items() if state == "DONE"]
        for name in ended:
            self._nixl.release_xfer_handle(self._transfers.pop(name))
        return ended

    def _prepare_pages(self, agent: str, base: int) -> Any:
        addresses = self._list_addresses(base, range(self._layout.blocks))
        pages = np.zeros((len(addresses), 3), np.uint64)
        pages[:, 0] = addresses
        pages[:, 1] = self._page_bytes
        return self._nixl.prep_xfer_dlist(agent, pages, "DRAM")


class MooncakeReader(_LibraryRank):
    """Makes synchronous calls from a thread pool. They spin, so they run at a lower priority than Mooncake's I/O thread."""

    def __init__(self, spec: LibrarySpec) -> None:
        super().__init__(spec)
        set_foreign_variables(_MOONCAKE_VARIABLES)
        self._engine: Any = importlib.import_module("mooncake.engine").TransferEngine()
        _check_status(self._engine.initialize(spec.address, "P2PHANDSHAKE", "tcp", ""))
        _check_status(self._engine.register_memory(self._region.address, self._region.size))
        self._name = f"{spec.address}:{self._engine.get_rpc_port()}"
        self._workers = ThreadPoolExecutor(_MOONCAKE_WORKERS, initializer=os.nice, initargs=(_SPINNING_NICENESS,))
        self._transfers: dict[str, Future[None]] = {}

    def locate(self) -> tuple[str, int]:
        return self._name, self._region.address

    def connect(self, senders: Sequence[Sequence[tuple[str, int]]]) -> None:
        self._peers = [ranks[self._layout.tp_rank] for ranks in senders]

    def offer(self, handoffs: Sequence[Handoff]) -> None:
        """Do nothing; the whole cache is registered."""

    def wait_until_sent(self) -> None:
        """Do nothing; Mooncake's thread serves the reads."""

    def start_load(self, handoff: Handoff) -> None:
        self._transfers[handoff.name] = self._workers.submit(self._read, handoff)

    def poll_loads(self) -> Collection[str]:
        time.sleep(POLL_SECONDS)
        ended = [name for name, future in self._transfers.items() if future.done()]
        for name in ended:
            self._transfers.pop(name).result()
        return ended

    def _read(self, handoff: Handoff) -> None:
        peer, base = self._peers[handoff.sender]
        target = self._list_addresses(self._region.address, handoff.target).tolist()
        source = self._list_addresses(base, handoff.source).tolist()
        _check_status(self._engine.batch_transfer_sync_read(peer, target, source, [self._page_bytes] * len(target)))


def _check_status(status: int) -> None:
    if status != 0:
        raise RuntimeError(f"a Mooncake call failed with status {status}")
