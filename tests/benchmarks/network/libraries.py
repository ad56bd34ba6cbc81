"""Ranks that read KV with NIXL or Mooncake, with settings that are tuned for the link."""

from __future__ import annotations

import importlib
import os
import time
from collections.abc import Collection, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from kvferry.bench.handoff.drivers.nixl_rank import list_variables
from kvferry.bench.transfer.memory import Region
from kvferry.common.options import set_foreign_variables
from kvferry.layout import Layout
from kvferry.types import Path, Role
from tests.benchmarks.network.namespaces import remount_sysfs
from tests.benchmarks.network.network import HOST_DEVICE
from tests.benchmarks.network.ranks import POLL_SECONDS, ConcurrentRank, Handoff

_MOONCAKE_QUEUE = 65535
_MOONCAKE_VARIABLES = {
    "MC_LOG_LEVEL": "ERROR",
    "MC_FORCE_TCP": "1",
    "MC_TCP_ENABLE_CONNECTION_POOL": "1",
    "MC_TCP_LANES_PER_PEER": "16",  # its maximum
    "MC_TCP_MAX_QUEUED_TRANSFERS_PER_PEER": str(_MOONCAKE_QUEUE),
}
_SPINNING_NICENESS = 10


class LibrarySpec(NamedTuple):
    """Start-up parameters of a rank.

    Attributes:
        memory: The PID and file descriptor of its KV cache.
        min_flows: The number of connections that it must open to fill its share of the link.
    """

    address: str
    role: Role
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


class _NixlAgent:
    """A NIXL agent without a progress thread. It has one TCP connection to each peer."""

    def __init__(self, name: str, region: Region, page_bytes: int) -> None:
        api = importlib.import_module("nixl_cu12._api")
        self.nixl: Any = api.nixl_agent(name, api.nixl_agent_config(enable_prog_thread=False))
        self.nixl.register_memory([(region.address, region.size, 0, "")], "DRAM")
        self.transfers: dict[str, Any] = {}
        self._region = region
        self._page_bytes = page_bytes

    def connect(self, peers: Sequence[tuple[bytes, int]]) -> None:
        self._local = self._prepare_pages("NIXL_INIT_AGENT", self._region.address)
        self._remotes = [self._prepare_pages(self.nixl.add_remote_agent(metadata), base) for metadata, base in peers]

    def start_read(self, handoff: Handoff, target: npt.NDArray[np.int32], source: npt.NDArray[np.int32]) -> None:
        remote = self._remotes[handoff.sender]
        handle = self.nixl.make_prepped_xfer("READ", self._local, target, remote, source, notif_msg=handoff.name.encode())
        self.nixl.transfer(handle)
        self.transfers[handoff.name] = handle

    def release_finished(self) -> None:
        for name, handle in list(self.transfers.items()):
            state = self.nixl.check_xfer_state(handle)
            if state == "DONE":
                self.nixl.release_xfer_handle(self.transfers.pop(name))
            elif state != "PROC":
                raise RuntimeError(f"a NIXL transfer failed in state {state}")

    def _prepare_pages(self, agent: str, base: int) -> Any:
        pages = np.zeros((self._region.size // self._page_bytes, 3), np.uint64)
        pages[:, 0] = base + self._page_bytes * np.arange(len(pages))
        pages[:, 1] = self._page_bytes
        return self.nixl.prep_xfer_dlist(agent, pages, "DRAM")


class NixlReader(_LibraryRank):
    """Busy-polls on both ends. The receiver stripes each hand-off over one agent for each flow that the link needs.

    NIXL's ``num_threads`` opens more connections too, but each thread spins and so needs a core of its own.
    """

    def __init__(self, spec: LibrarySpec) -> None:
        super().__init__(spec)
        remount_sysfs()  # UCX finds its devices there.
        set_foreign_variables({**list_variables(Path.TCP), "UCX_NET_DEVICES": HOST_DEVICE})
        num_agents = spec.min_flows if spec.role is Role.DECODE else 1
        names = [f"{spec.address}-{spec.layout.tp_rank}-{index}" for index in range(num_agents)]
        self._agents = [_NixlAgent(name, self._region, self._page_bytes) for name in names]
        self._num_stripes = spec.min_flows
        self._num_unread = 0
        self._loads: set[str] = set()

    def locate(self) -> tuple[bytes, int]:
        return self._agents[0].nixl.get_agent_metadata(), self._region.address

    def connect(self, senders: Sequence[Sequence[tuple[bytes, int]]]) -> None:
        for agent in self._agents:
            agent.connect([ranks[self._layout.tp_rank] for ranks in senders])

    def offer(self, handoffs: Sequence[Handoff]) -> None:
        self._num_unread = len(handoffs) * self._num_stripes

    def wait_until_sent(self) -> None:
        while self._num_unread:
            notifications = self._agents[0].nixl.get_new_notifs()
            self._num_unread -= sum(map(len, notifications.values()))
            os.sched_yield()

    def start_load(self, handoff: Handoff) -> None:
        targets = np.array_split(self._list_pages(handoff.target).astype(np.int32), self._num_stripes)
        sources = np.array_split(self._list_pages(handoff.source).astype(np.int32), self._num_stripes)
        for agent, target, source in zip(self._agents, targets, sources, strict=True):
            agent.start_read(handoff, target, source)
        self._loads.add(handoff.name)

    def poll_loads(self) -> Collection[str]:
        os.sched_yield()
        ended = self._loads.copy()
        for agent in self._agents:
            agent.release_finished()
            ended.difference_update(agent.transfers)
        self._loads -= ended
        return ended


class MooncakeReader(_LibraryRank):
    """Makes synchronous calls from one thread for each sender.

    The calls spin, so they run at a lower priority than Mooncake's I/O thread. More threads would only take CPU time from it,
    because it has one FIFO queue for each peer.
    """

    def __init__(self, spec: LibrarySpec) -> None:
        super().__init__(spec)
        set_foreign_variables(_MOONCAKE_VARIABLES)
        self._engine: Any = importlib.import_module("mooncake.engine").TransferEngine()
        _check_status(self._engine.initialize(spec.address, "P2PHANDSHAKE", "tcp", ""))
        _check_status(self._engine.register_memory(self._region.address, self._region.size))
        self._name = f"{spec.address}:{self._engine.get_rpc_port()}"
        self._transfers: dict[str, Future[None]] = {}

    def locate(self) -> tuple[str, int]:
        return self._name, self._region.address

    def connect(self, senders: Sequence[Sequence[tuple[str, int]]]) -> None:
        self._peers = [ranks[self._layout.tp_rank] for ranks in senders]
        self._workers = [ThreadPoolExecutor(1, initializer=os.nice, initargs=(_SPINNING_NICENESS,)) for _ in senders]

    def offer(self, handoffs: Sequence[Handoff]) -> None:
        """Do nothing; the whole cache is registered."""

    def wait_until_sent(self) -> None:
        """Do nothing; Mooncake's thread serves the reads."""

    def start_load(self, handoff: Handoff) -> None:
        self._transfers[handoff.name] = self._workers[handoff.sender].submit(self._read, handoff)

    def poll_loads(self) -> Collection[str]:
        time.sleep(POLL_SECONDS)
        ended = [name for name, future in self._transfers.items() if future.done()]
        for name in ended:
            self._transfers.pop(name).result()
        return ended

    def _read(self, handoff: Handoff) -> None:
        peer, base = self._peers[handoff.sender]
        targets = self._region.address + self._list_pages(handoff.target) * self._page_bytes
        sources = base + self._list_pages(handoff.source) * self._page_bytes
        for start in range(0, len(targets), _MOONCAKE_QUEUE):
            target = targets[start : start + _MOONCAKE_QUEUE].tolist()
            source = sources[start : start + _MOONCAKE_QUEUE].tolist()
            _check_status(self._engine.batch_transfer_sync_read(peer, target, source, [self._page_bytes] * len(target)))


def _check_status(status: int) -> None:
    if status != 0:
        raise RuntimeError(f"a Mooncake call failed with status {status}")
