"""The NIXL contender: the UCX backend of the package nixl-cu12, with default or tuned settings."""

from __future__ import annotations

import functools
import importlib
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import numpy.typing as npt

from kvferry.bench.transfer.contenders.base import Move, Setup
from kvferry.bench.transfer.memory import Region
from kvferry.bench.transfer.workload import Offsets, Pages
from kvferry.common.options import set_foreign_variables
from kvferry.types import Path


@dataclass(frozen=True, slots=True)
class NixlSettings:
    """A NIXL configuration.

    Attributes:
        why: The rationale for these settings.
        target_polls: Whether the target polls for notifications to make progress.
        pause: Seconds that the target sleeps between polls.
        variables: UCX environment variables.
    """

    why: str
    progress_thread: bool = True
    target_polls: bool = False
    pause: float = 0.0
    variables: dict[str, str] = field(default_factory=dict)


DEFAULT = {
    Path.SHM: NixlSettings("defaults"),
    Path.TCP: NixlSettings("defaults, restricted to TCP", variables={"UCX_TLS": "tcp"}),
}

TUNED = {
    Path.SHM: NixlSettings(
        "a progress thread would compete for the initiator's core; the target does not copy, so it polls rarely; shared memory "
        "is allowed even though NIXL requests endpoint error handling",
        progress_thread=False,
        target_polls=True,
        pause=1e-3,
        variables={"UCX_MM_ERROR_HANDLING": "y"},
    ),
    Path.TCP: NixlSettings(
        "a busy-polling target responds sooner than a progress thread; larger segments need fewer system calls",
        progress_thread=False,
        target_polls=True,
        variables={"UCX_TLS": "tcp", "UCX_TCP_TX_SEG_SIZE": "128k", "UCX_TCP_RX_SEG_SIZE": "512k"},
    ),
}

_INITIATOR = "kvferry-bench-initiator"
_TARGET = "kvferry-bench-target"
_HEADER_BYTES = 8
_POLLS = 50


class _Agent:
    """One NIXL agent with one registered region."""

    def __init__(self, name: str, region: Region, settings: NixlSettings) -> None:
        set_foreign_variables({"NIXL_LOG_LEVEL": "WARN", **settings.variables})
        api = importlib.import_module("nixl_cu12._api")
        self.nixl: Any = api.nixl_agent(
            name, api.nixl_agent_config(enable_prog_thread=settings.progress_thread, backends=["UCX"])
        )
        self.registered = self.nixl.register_memory([(region.address, region.size, 0, "")], "DRAM")

    def close(self) -> None:
        self.nixl.deregister_memory(self.registered)


@dataclass(frozen=True, slots=True)
class _DescriptorLists:
    """The prepared NIXL descriptor lists of one batch."""

    local: Any
    remote: Any
    indices: npt.NDArray[np.int32]


class NixlInitiator:
    """Transfers a batch by creating a NIXL request, posting it, polling it to completion and releasing it.

    All four steps are timed, because each new set of pages needs them. Preparing descriptor lists is not timed, because an
    application prepares them once for its whole pool.
    """

    def __init__(self, setup: Setup, settings: NixlSettings) -> None:
        self._agent = _Agent(_INITIATOR, setup.mine, settings)
        self._nixl = self._agent.nixl
        self._local_address = setup.mine.address
        self._remote_address = 0
        self._prepared: list[_DescriptorLists] = []

    def connect(self, address: bytes) -> None:
        self._remote_address = int.from_bytes(address[:_HEADER_BYTES], "little")
        self._nixl.add_remote_agent(address[_HEADER_BYTES:])
        self._nixl.make_connection(_TARGET)

    def prepare(self, number: int, batches: Sequence[Pages]) -> list[Move]:
        self._release()
        self._prepared = [self._prepare_lists(batch) for batch in batches]
        return [functools.partial(self._move, lists) for lists in self._prepared]

    def _prepare_lists(self, batch: Pages) -> _DescriptorLists:
        local = self._nixl.prep_xfer_dlist(
            "NIXL_INIT_AGENT", _build_descriptors(self._local_address, batch.local, batch.lengths), "DRAM"
        )
        remote = self._nixl.prep_xfer_dlist(
            _TARGET, _build_descriptors(self._remote_address, batch.remote, batch.lengths), "DRAM"
        )
        return _DescriptorLists(local, remote, np.arange(len(batch.lengths), dtype=np.int32))

    def _request(self, lists: _DescriptorLists) -> Any:
        return self._nixl.make_prepped_xfer("WRITE", lists.local, lists.indices, lists.remote, lists.indices)

    def _move(self, lists: _DescriptorLists) -> None:
        nixl = self._nixl
        request = self._request(lists)
        state = nixl.transfer(request)
        while state == "PROC":
            state = nixl.check_xfer_state(request)
        _require_done(state)
        request.release()

    def close(self) -> None:
        self._release()
        self._nixl.remove_remote_agent(_TARGET)
        self._agent.close()

    def _release(self) -> None:
        for lists in self._prepared:
            lists.local.release()
            lists.remote.release()
        self._prepared.clear()


class NixlTarget:
    """Registers the target's region with NIXL, and polls if the progress thread is disabled."""

    def __init__(self, setup: Setup, settings: NixlSettings) -> None:
        self.spins = settings.target_polls
        self._pause = settings.pause
        self._agent = _Agent(_TARGET, setup.mine, settings)
        self._address = setup.mine.address

    def listen(self) -> bytes:
        metadata: bytes = self._agent.nixl.get_agent_metadata()
        return self._address.to_bytes(_HEADER_BYTES, "little") + metadata

    def prepare(self, number: int, batches: Sequence[Pages], turns: int) -> None:
        """Do nothing; the whole region is already registered."""

    def step(self) -> None:
        for _ in range(1 if self._pause else _POLLS):
            self._agent.nixl.get_new_notifs()
        if self._pause:
            time.sleep(self._pause)

    def close(self) -> None:
        self._agent.close()


def _build_descriptors(base: int, offsets: Offsets, lengths: Offsets) -> Offsets:
    return np.ascontiguousarray(np.stack([offsets + np.uint64(base), lengths, np.zeros_like(lengths)], axis=1))


def _require_done(state: str) -> None:
    if state != "DONE":
        raise RuntimeError(f"a NIXL transfer failed in state {state}")
