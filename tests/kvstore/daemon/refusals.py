"""Sidecars that receive invalid input, and a check that they count each refusal."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path as FilePath
from random import Random

from kvferry.config import PathPolicy
from kvferry.control import Empty
from kvferry.errors import Reason
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.node import Port, Refusal
from kvferry.proto.codec import api, rpc
from kvferry.transfer.protocol.wire import Identity
from kvferry.types import Path, Role
from tests.support.daemons import LocalDaemon, LocalStore, StoreDaemon, Worker, directory_server, rank_info, worker_info
from tests.transfer.hand_made import Writer
from tests.transfer.transports.target_rig import address


@dataclass
class Scene:
    """``sent``: what was sent wrongly, by port and the reason for which it has to be refused."""

    target: StoreDaemon | LocalDaemon
    source: LocalStore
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
async def scene(folder: FilePath, seed: int, *, has_rank: bool = False) -> AsyncIterator[Scene]:
    """The target is a process with a store or, if it ``has_rank``, a transfer pool in this process."""
    listing = folder / "directory.sock"
    async with directory_server(listing) as directory, AsyncExitStack() as stack:
        source = LocalStore("p", folder, f"unix:{listing}", PathPolicy.AUTO, 64 << 10)
        await source.start()
        stack.push_async_callback(source.close)
        if has_rank:
            target = LocalDaemon("d", folder, f"unix:{listing}", PathPolicy.AUTO, 64 << 10)
            await target.start()
            stack.push_async_callback(target.close)
        else:
            target = StoreDaemon("d", folder, f"unix:{listing}")
            stack.push_async_callback(target.close)
            await target.ready(directory)
        receiver = await stack.enter_async_context(
            Worker(target.socket_dir, rank_info(num_blocks=42) if has_rank else worker_info())
        )
        sender = await stack.enter_async_context(Worker(source.socket_dir, worker_info(Role.PREFILL)))
        yield Scene(target, source, sender, receiver, directory, Random(seed))


async def all_is_counted(world: Scene) -> None:
    """What a link broke off with is known half a second later. The primary pool counts what names no other pool."""
    seen = Counter[tuple[Port, str]]()
    for _ in range(100):
        seen.clear()
        for control in {world.target.info.control, world.target.info.control.partition("#")[0]}:
            status = await rpc.call(world.target.channel(control), api.GET_STATUS, Empty(), 30, "d")
            seen.update({(each.port, each.reason): each.count for each in status.refusals})
        if seen == world.sent:
            return
        await asyncio.sleep(0.05)
    assert seen == world.sent
