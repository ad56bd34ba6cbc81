"""Sidecars that receive invalid input, and a check that they count each refusal."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path as FilePath
from random import Random

from kvferry.config import PathPolicy
from kvferry.errors import Reason
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.node import Port, Refusal
from kvferry.transfer.protocol.wire import Identity
from kvferry.types import Path, Role
from tests.support.daemons import Daemon, LocalDaemon, Worker, directory_server, worker_info
from tests.transfer.hand_made import Writer
from tests.transfer.transports.target_rig import address


@dataclass
class Scene:
    """``sent``: what was sent wrongly, by port and the reason for which it has to be refused."""

    target: Daemon
    source: LocalDaemon
    sender: Worker
    receiver: Worker
    directory: EmbeddedDirectory
    random: Random
    sent: Counter[tuple[Port, str]] = field(default_factory=Counter)

    def wrong(self, port: Port, reason: Reason | Refusal) -> None:
        self.sent[port, reason.value] += 1

    def peer(self, path: Path) -> Writer:
        assert self.target.info is not None
        identity = Identity(address("hostile"), self.receiver.layout, worker_info().fingerprint)
        return Writer(self.target.info, path, identity)


@asynccontextmanager
async def scene(folder: FilePath, seed: int) -> AsyncIterator[Scene]:
    listing = folder / "directory.sock"
    async with directory_server(listing) as directory:
        target = Daemon("d", folder, f"unix:{listing}")
        source = LocalDaemon("p", folder, f"unix:{listing}", PathPolicy.AUTO, 64 << 10)
        await source.start()
        try:
            await target.ready(directory)
            async with (
                Worker(target.socket_dir, worker_info()) as receiver,
                Worker(source.socket_dir, worker_info(Role.PREFILL)) as sender,
            ):
                yield Scene(target, source, sender, receiver, directory, Random(seed))
        finally:
            await source.close()
            await target.close()


async def all_is_counted(world: Scene) -> None:
    """What a link broke off with is known half a second later."""
    seen: dict[tuple[Port, str], int] = {}
    for _ in range(100):
        seen = {(each.port, each.reason): each.count for each in (await world.target.status()).refusals}
        if seen == world.sent:
            return
        await asyncio.sleep(0.05)
    assert seen == world.sent
