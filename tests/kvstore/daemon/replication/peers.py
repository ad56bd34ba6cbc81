"""Starts sidecars that read from each other's stores."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path as FilePath

import pytest

from kvferry.config import PathPolicy
from kvferry.kvstore.daemon.membership import announcer
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.kvstore.daemon.replication import peer_reader as neighbours
from kvferry.kvstore.daemon.replication import progress
from kvferry.kvstore.daemon.tiers import restorer as restoring
from tests.support.daemons import LocalStore, all_free, directory_server, eventually


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A shared machine may stand still for longer than a neighbour is given: who answers at all is waited for."""
    monkeypatch.setattr(GrpcDirectory.__init__, "__defaults__", (30.0,))
    monkeypatch.setattr(neighbours, "_LOCATE_SECONDS", 30.0)
    monkeypatch.setattr(progress, "_BASE_SECONDS", 30.0)
    monkeypatch.setattr(neighbours, "PEER_READ_SECONDS", 60.0)
    monkeypatch.setattr(restoring, "RESTORE_SECONDS", 61.0)
    monkeypatch.setattr(restoring, "_LEASE_SECONDS", 62.0)
    monkeypatch.setattr(neighbours, "_COOLDOWN_SECONDS", 60.0)
    monkeypatch.setattr(announcer, "TTL_SECONDS", 60.0)


@contextlib.asynccontextmanager
async def daemons(folder: FilePath, path: PathPolicy, *names: str) -> AsyncIterator[list[LocalStore]]:
    socket = folder / "directory.sock"
    async with directory_server(socket), contextlib.AsyncExitStack() as stack:
        found = [LocalStore(name, folder, f"unix:{socket}", path, 64 << 10) for name in names]
        for daemon in found:
            await daemon.start()
            stack.push_async_callback(daemon.close)
        yield found
        for daemon in found:
            await eventually(lambda daemon=daemon: all_free(daemon), "free")  # type: ignore[misc]
            assert daemon.node.state.generation_or_none is not None
            daemon.node.state.generation_or_none.store.check_invariants()
