"""The receiving end of a data path in this process: an arena, a gate over the real grant table, and its receiver."""

from __future__ import annotations

import fcntl
import itertools
import mmap
import os
import random
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path as FilePath

import numpy as np
import numpy.typing as npt

from kvferry.clock import Clock, SystemClock
from kvferry.common.refusals import Refusals
from kvferry.errors import KvferryError, Where
from kvferry.handoff import DataEndpoint, Grant, PagesReady, Ticket
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.transfer.grants import (
    CheckPages,
    CloseWindow,
    Command,
    Completed,
    Failed,
    FreeBlocks,
    GrantState,
    GrantTable,
    OpenWindow,
    writable,
)
from kvferry.transfer.integrity.checksummer import Checksummer
from kvferry.transfer.integrity.checksums import narrow_target
from kvferry.transfer.receiver import Receiver
from kvferry.transfer.regions import Regions
from kvferry.types import BlockId, Epoch, GrantId, Incarnation, NodeAddress, NodeId, OwnerId, RequestId, Verify
from tests.support import linux
from tests.support.random_bytes import draw_bytes
from tests.transfer.devices import ADDRESS, PORTS

PATIENCE = 30.0
"""Seconds that something which must happen may take on a busy machine."""

HOST = "machine-1"
FINGERPRINT = Fingerprint(model="tiny", revision="1", dtype="float32")
LAYOUT = Layout(layers=3, tensors=2, heads=2, head_dim=4, dtype=DType.FLOAT32, block_tokens=16, blocks=24)


def address(node: str, life: int = 1) -> NodeAddress:
    return NodeAddress(NodeId(node), Incarnation(f"{life:016x}"))


class SharedArena:
    """A sealed memfd, mapped, as a daemon has it."""

    def __init__(self, nbytes: int, seed: int | None = None) -> None:
        self.fd = linux.memfd_create("test-arena", linux.MFD_CLOEXEC | linux.MFD_ALLOW_SEALING)
        os.ftruncate(self.fd, nbytes)
        fcntl.fcntl(self.fd, linux.F_ADD_SEALS, linux.F_SEAL_SHRINK | linux.F_SEAL_GROW | linux.F_SEAL_SEAL)
        self.mapping = mmap.mmap(self.fd, nbytes, mmap.MAP_SHARED | (0 if seed is None else mmap.MAP_POPULATE))
        self.bytes: npt.NDArray[np.uint8] = np.frombuffer(self.mapping, dtype=np.uint8)
        if seed is not None:
            self.bytes[:] = draw_bytes(seed, nbytes)

    def close(self) -> None:
        os.close(self.fd)


class TableGate:
    """A gate as the daemon's: the real table behind a lock, checked after every step, over a pool of blocks.

    The pool is region ``region`` of ``regions``, from its start. ``arrivals`` are those of live grants.
    """

    def __init__(self, layout: Layout, clock: Clock, regions: Regions, region: int, seed: int = 0) -> None:
        self.layout = layout
        self.clock = clock
        self.table = GrantTable(layout)
        self.free = [BlockId(block) for block in range(layout.blocks)]
        self.arrivals: list[tuple[GrantId, PagesReady]] = []
        self.completed: list[GrantId] = []
        self.failed: dict[GrantId, KvferryError] = {}
        self.checks = Checksummer(layout, regions, region)
        self._endpoint = regions.endpoint
        self._region = region
        self._random = random.Random(seed)
        self._owned: dict[OwnerId, tuple[BlockId, ...]] = {}
        self._changed = threading.Condition()
        self._numbers = itertools.count(1)

    def open(self, tokens: int, cached: int = 0, seconds: float = 60.0, epoch: int = 7, checksum_every: int = 0) -> Grant:
        with self._changed:
            self._random.shuffle(self.free)
            blocks = tuple(self.free.pop() for _ in range(self.layout.blocks_for(tokens)))
            number = GrantId(next(self._numbers))
            grant = Grant(number, Epoch(epoch), RequestId(f"r{number}"), blocks, tokens, cached, checksum_every)
            owner = OwnerId(f"grant/{number}")
            self._owned[owner] = blocks
            self._do(self.table.open(grant, owner, self.clock.now() + seconds))
        return grant

    def revoke(self, grant: Grant, error: KvferryError) -> None:
        with self._changed:
            self._do(self.table.revoke(grant.grant, grant.epoch, error))

    def adopt(self, grant: Grant) -> None:
        """Take over a complete grant and free its blocks at once."""
        with self._changed:
            _, owner = self.table.adopt(grant.grant, grant.epoch)
            self._do((FreeBlocks(owner),))

    def expire(self) -> None:
        with self._changed:
            self._do(self.table.expire(self.clock.now()))

    def arrived(self, grant: GrantId, epoch: Epoch, span: PagesReady, nbytes: int, source: Layout | None = None) -> None:
        with self._changed:
            self.arrivals.append((grant, span))
            self._do(self.table.arrived(grant, epoch, span, nbytes, self.clock.now(), source))

    def vouched(
        self, grant: GrantId, epoch: Epoch, checksums: Sequence[int] | None, writer: Where, source: Layout | None = None
    ) -> None:
        with self._changed:
            self._do(self.table.vouched(grant, epoch, checksums, writer, self.clock.now(), source))

    def quiet(self, grant: GrantId, epoch: Epoch) -> None:
        with self._changed:
            self._do(self.table.quiet(grant, epoch))

    def peer_failed(self, grant: GrantId, epoch: Epoch, error: KvferryError) -> None:
        with self._changed:
            self._do(self.table.peer_failed(grant, epoch, error))

    def state(self, grant: Grant) -> GrantState:
        with self._changed:
            return self.table.state(grant.grant, grant.epoch)

    def wait(self, condition: Callable[[], bool], seconds: float = PATIENCE) -> None:
        """Until ``condition`` holds; fails where it does not in time."""
        with self._changed:
            assert self._changed.wait_for(condition, seconds), "what was waited for did not happen"

    def is_over(self, grant: Grant) -> bool:
        """Whether it is complete, or has failed."""
        with self._changed:
            return grant.grant in self.completed or grant.grant in self.failed

    def wait_complete(self, grant: Grant) -> None:
        self.wait(lambda: grant.grant in self.completed)

    def wait_failed(self, grant: Grant) -> KvferryError:
        self.wait(lambda: grant.grant in self.failed)
        return self.failed[grant.grant]

    def wait_all_free(self) -> None:
        self.wait(lambda: len(self.free) == self.layout.blocks and len(self.table) == 0)

    def _checked(self, grant: Grant, source: Layout | None, checksums: Sequence[int]) -> None:
        with self._changed:
            self._do(self.table.checked(grant.grant, grant.epoch, checksums, source))

    def _do(self, commands: Sequence[Command]) -> None:
        for command in commands:
            match command:
                case OpenWindow(grant):
                    owed = writable(self.layout, grant)
                    self._endpoint.open_window(grant.grant, grant.epoch, self._region, owed.offsets, owed.lengths)
                case CloseWindow(grant):
                    if self._endpoint.close_window(grant.grant):
                        self._do(self.table.quiet(grant.grant, grant.epoch))
                case CheckPages(grant, source):
                    self.checks.start(
                        grant.blocks, narrow_target(self.layout, source), grant, partial(self._checked, grant, source)
                    )
                case Completed(grant):
                    self.completed.append(grant.grant)
                case Failed(grant, error):
                    assert grant.grant not in self.failed
                    self.failed[grant.grant] = error
                case FreeBlocks(owner):
                    self.free.extend(self._owned.pop(owner))
        self.table.check_invariants()
        owned = [block for blocks in self._owned.values() for block in blocks]
        assert sorted(owned + self.free) == list(range(self.layout.blocks))
        self._changed.notify_all()


@dataclass
class Target:
    """The receiving side. Made by :meth:`make`; ``close`` ends all of it."""

    layout: Layout
    arena: SharedArena
    regions: Regions
    gate: TableGate
    receiver: Receiver
    address: NodeAddress
    endpoint: DataEndpoint
    fingerprint: Fingerprint

    @staticmethod
    def make(
        directory: FilePath,
        layout: Layout = LAYOUT,
        *,
        name: str = "target",
        life: int = 1,
        clock: Clock | None = None,
        fingerprint: Fingerprint = FINGERPRINT,
        host: str = HOST,
        port: int = 0,
        verify: Verify = Verify.OFF,
        copy_threads: int = 0,
    ) -> Target:
        """``copy_threads``: as :class:`Regions` has it."""
        arena = SharedArena(layout.pool_bytes, seed=99)
        regions = Regions(copy_threads, PORTS)
        pool = regions.register(arena.bytes, arena.fd)
        gate = TableGate(layout, clock or SystemClock(), regions, pool)
        where = address(name, life)
        unix = directory / "data.sock"
        receiver = Receiver(where, fingerprint, layout, regions, gate, unix, f"{ADDRESS}:{port}", Refusals(), verify)
        endpoint = DataEndpoint(host, str(unix), f"{ADDRESS}:{receiver.tcp_port}")
        return Target(layout, arena, regions, gate, receiver, where, endpoint, fingerprint)

    def ticket(self, grant: Grant) -> Ticket:
        return Ticket(grant, self.address, self.endpoint, self.layout, self.fingerprint)

    def pages(self, grant: Grant) -> npt.NDArray[np.uint8]:
        return pages(self.layout, self.arena, grant.blocks, grant.tokens)

    def close(self) -> None:
        self.receiver.close()
        self.gate.checks.close()
        self.regions.close()
        self.arena.close()


def pages(layout: Layout, arena: SharedArena, blocks: Sequence[BlockId], tokens: int) -> npt.NDArray[np.uint8]:
    """[layers, tensors, tokens, token_bytes], read one block at a time by the layout's own formula."""
    out = np.zeros((layout.layers, layout.tensors, layout.blocks_for(tokens) * layout.block_tokens, layout.token_bytes), np.uint8)
    for layer, tensor, (index, block) in itertools.product(range(layout.layers), range(layout.tensors), enumerate(blocks)):
        start = layout.page_offset(layer, tensor, block)
        page = arena.bytes[start : start + layout.page_bytes].reshape(layout.block_tokens, layout.token_bytes)
        out[layer, tensor, index * layout.block_tokens : (index + 1) * layout.block_tokens] = page
    return out[:, :, :tokens]
