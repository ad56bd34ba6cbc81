"""The Mooncake contender: its transfer engine over TCP, from the package mooncake-transfer-engine-non-cuda."""

from __future__ import annotations

import importlib
from collections.abc import Sequence
from typing import Any

from kvferry.bench.transfer.contenders.base import Move, Setup
from kvferry.bench.transfer.memory import Region
from kvferry.bench.transfer.workload import Pages
from kvferry.common.options import set_foreign_variables

_MAX_DESCRIPTORS = 1024
"""Descriptors per call. At Mooncake's default queue size, a call with 4,096 fails, and so does every later call."""
_HEADER_BYTES = 8


def _engine(region: Region) -> Any:
    set_foreign_variables({"MC_LOG_LEVEL": "ERROR"})
    engine = importlib.import_module("mooncake.engine").TransferEngine()
    for status in (
        engine.initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", ""),
        engine.register_memory(region.address, region.size),
    ):
        if status != 0:
            raise RuntimeError(f"Mooncake's initialize or register_memory failed with status {status}")
    return engine


class MooncakeInitiator:
    """Submits a batch as consecutive synchronous calls that fit Mooncake's queue. Building the argument lists is not timed."""

    def __init__(self, setup: Setup) -> None:
        self._engine = _engine(setup.mine)
        self._local_address = setup.mine.address
        self._remote_address = 0
        self._name = ""

    def connect(self, address: bytes) -> None:
        self._remote_address = int.from_bytes(address[:_HEADER_BYTES], "little")
        self._name = address[_HEADER_BYTES:].decode()

    def prepare(self, number: int, batches: Sequence[Pages]) -> list[Move]:
        return [self._move(batch) for batch in batches]

    def _move(self, batch: Pages) -> Move:
        call = self._engine.batch_transfer_sync_write
        local = (batch.local + self._local_address).tolist()
        remote = (batch.remote + self._remote_address).tolist()
        lengths = batch.lengths.tolist()
        calls = [
            (
                self._name,
                local[start : start + _MAX_DESCRIPTORS],
                remote[start : start + _MAX_DESCRIPTORS],
                lengths[start : start + _MAX_DESCRIPTORS],
            )
            for start in range(0, len(lengths), _MAX_DESCRIPTORS)
        ]

        def move() -> None:
            for arguments in calls:
                status = call(*arguments)
                if status != 0:
                    raise RuntimeError(f"a Mooncake batch of {len(arguments[3])} descriptors failed with status {status}")

        return move

    def close(self) -> None:
        self._engine.unregister_memory(self._local_address)


class MooncakeTarget:
    """Registers the target's region with a Mooncake engine, which serves it in the background."""

    spins = False

    def __init__(self, setup: Setup) -> None:
        self._engine = _engine(setup.mine)
        self._address = setup.mine.address

    def listen(self) -> bytes:
        name = f"127.0.0.1:{self._engine.get_rpc_port()}"
        return self._address.to_bytes(_HEADER_BYTES, "little") + name.encode()

    def prepare(self, number: int, batches: Sequence[Pages], turns: int) -> None:
        """Do nothing; the whole region is already registered."""

    def step(self) -> None:
        """Do nothing; Mooncake's threads serve requests."""

    def close(self) -> None:
        self._engine.unregister_memory(self._address)
