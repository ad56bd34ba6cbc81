"""One engine rank that makes the NIXL calls of vLLM's ``NixlConnector``, with the tuned settings of ``bench transfer``."""

from __future__ import annotations

import importlib
import os
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path as FilePath
from typing import Any, NamedTuple

import numpy as np

from kvferry.bench.handoff.drivers.meter import Meter, Usage, serve_calls
from kvferry.bench.transfer.child import report_failures
from kvferry.bench.transfer.contenders.nixl import TUNED
from kvferry.bench.transfer.memory import Region
from kvferry.common.options import set_foreign_variables
from kvferry.layout import Layout
from kvferry.types import Path


class NixlSpec(NamedTuple):
    """Start-up parameters of a rank. ``memory`` is the PID and file descriptor of its KV cache."""

    name: str
    path: Path
    layout: Layout
    memory: tuple[int, int]
    log: FilePath


class NixlRank:
    """Either end of a hand-off. Without a progress thread, NIXL works only while both ends poll.

    Both ends begin at the time ``start``, so neither is charged for waiting for the benchmark. With a ``pause`` of 0 they
    busy-poll, and all of it is counted. Otherwise they sleep that many seconds between polls, and only the polls are counted.
    """

    def __init__(self, spec: NixlSpec) -> None:
        settings = TUNED[spec.path]
        layout = spec.layout
        set_foreign_variables(list_variables(spec.path))
        api = importlib.import_module("nixl_cu12._api")
        self._nixl: Any = api.nixl_agent(spec.name, api.nixl_agent_config(enable_prog_thread=settings.progress_thread))
        self._meter = Meter()
        self._layout = layout
        self._region = Region.of(*spec.memory, layout.pool_bytes)
        self._nixl.register_memory([(self._region.address, self._region.size, 0, "")], "DRAM")
        self._first_ids = np.arange(layout.layers, dtype=np.int32)[:, None] * layout.blocks

    def locate(self) -> tuple[bytes, int]:
        return self._nixl.get_agent_metadata(), self._region.address

    def connect(self, metadata: bytes, address: int) -> None:
        """Prepare descriptors for every page of both pools, which the connector does once per peer."""
        peer = self._nixl.add_remote_agent(metadata)
        self._local = self._prepare_pages("NIXL_INIT_AGENT", self._region.address)
        self._remote = self._prepare_pages(peer, address)

    def read_usage(self) -> Usage:
        return self._meter.read()

    def load(self, name: str, blocks: list[int], remote_blocks: list[int], start: float, pause: float) -> tuple[float, float]:
        """Read a prompt's KV and notify its owner. Return when the read began and when it was complete."""
        nixl = self._nixl
        _spin_until(start)
        with self._meter:
            started = time.monotonic()
            local_ids, remote_ids = ((self._first_ids + np.asarray(each, np.int32)).ravel() for each in (blocks, remote_blocks))
            handle = nixl.make_prepped_xfer("READ", self._local, local_ids, self._remote, remote_ids, notif_msg=name.encode())
            state = nixl.transfer(handle)

        def is_done() -> bool:
            nonlocal state
            state = nixl.check_xfer_state(handle)
            return bool(state != "PROC")

        if state == "PROC":
            self._poll(is_done, pause)
        if state != "DONE":
            raise RuntimeError(f"a NIXL transfer failed in state {state}")
        with self._meter:
            nixl.release_xfer_handle(handle)
            return started, time.monotonic()

    def wait_until_sent(self, name: str, start: float, pause: float) -> None:
        _spin_until(start)
        self._poll(lambda: any(name.encode() in each for each in self._nixl.get_new_notifs().values()), pause)

    def _poll(self, is_done: Callable[[], bool], pause: float) -> None:
        while True:
            with self._meter:
                while not (done := is_done()) and not pause:
                    os.sched_yield()  # There may be more ranks than cores.
            if done:
                return
            time.sleep(pause)

    def _prepare_pages(self, agent: str, address: int) -> Any:
        page_bytes = self._layout.block_bytes // self._layout.layers
        pages = np.zeros((self._layout.layers * self._layout.blocks, 3), np.uint64)
        pages[:, 0] = address + page_bytes * np.arange(len(pages))
        pages[:, 1] = page_bytes
        return self._nixl.prep_xfer_dlist(agent, pages, "DRAM")


def list_variables(path: Path) -> dict[str, str]:
    """Return the environment of every rank that uses NIXL."""
    return {"NIXL_LOG_LEVEL": "WARN", "UCX_NET_DEVICES": "lo", **TUNED[path].variables}


def run_nixl_rank(spec: NixlSpec, pipe: Connection) -> None:
    with report_failures(spec.log, pipe):
        serve_calls(NixlRank(spec), pipe)


def _spin_until(start: float) -> None:
    while time.monotonic() < start:
        os.sched_yield()
