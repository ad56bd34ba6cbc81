"""A real sidecar on each host, with staged hand-offs, direct hand-offs and peer reads in both directions."""

import asyncio
import contextlib
import itertools
import sys
import time
from collections import Counter
from concurrent.futures import wait

import numpy as np

from kvferry import BlocksHeldError
from kvferry.control import Empty
from kvferry.errors import KvferryError
from kvferry.proto.codec import api, rpc
from kvferry.types import Path
from tests.rdma.recovery.network import HOSTS
from tests.support.daemons import Daemon, directory_server, eventually
from tests.workers.handoff.direct.rdma_ranks import SECONDS, SOURCE, TARGET, Rank

RULE_SECONDS = 30.0
"""Sidecars use RDMA at most this long after it has become possible."""
OVER_RDMA = {"staged": Path.RDMA, "direct": Path.RDMA_DIRECT, "read": Path.RDMA}
_POOLS = {"staged": "", "direct": "", "read": "store0"}
_HANDOFF_SECONDS = 15.0
_NUM_VALUES = 40
_numbers = itertools.count()


class Sidecar:
    """A sidecar and its client."""

    def __init__(self, daemon, stack):
        self.daemon = daemon
        self.name = daemon.name
        self._channels = {}
        self.rank = Rank(stack, daemon, device_path="auto")
        self.store = self.rank.client
        self.unread_keys = [f"{self.name}{number:03}" for number in range(_NUM_VALUES)]
        self.store.put_values(self.unread_keys, [_make_value(key) for key in self.unread_keys])

    async def get_status(self, kind="staged"):
        pool = _POOLS[kind]
        if pool not in self._channels:
            self._channels[pool] = rpc.connect(rpc.with_route(self.daemon.info.control, pool))
        return await rpc.call(self._channels[pool], api.GET_STATUS, Empty(), SECONDS, self.name)

    async def close(self):
        for channel in self._channels.values():
            await channel.close()

    async def get_warning(self):
        """Return the text that a router's /ready shows about this sidecar's RDMA, or ""."""
        return (await self.get_status()).info.rdma_error

    async def list_used_ports(self, kind):
        return {use.port for use in (await self.get_status(kind)).rails if use.rails}

    async def count_reads(self):
        return Counter({each.path: each.reads for each in (await self.get_status("read")).reads if each.outcome == "complete"})


def _make_value(key):
    return key.encode() * 1500  # This needs packets of the largest MTU.


def hand_off(sender, receiver, *, is_staged):
    """Hand blocks from one rank to another, check every byte of the receiver's cache, and return the path."""
    name = f"r{next(_numbers)}"
    expected = receiver.fill()
    expected[:, :, TARGET] = sender.fill()[:, :, SOURCE]
    send = sender.cache.send(name, len(SOURCE), timeout=_HANDOFF_SECONDS)
    load = receiver.cache.receive(name, TARGET, sender.cache.address, staged=is_staged, timeout=_HANDOFF_SECONDS)
    try:
        send.write(SOURCE)
        reports = load.result()
        send.result()
    finally:
        send.abort()
        assert not wait([load.future, send.future], RULE_SECONDS).not_done, "a failed hand-off still holds its blocks"
    assert np.array_equal(receiver.read(), expected)
    return reports[-1].path


async def _read_from_peer(sender, receiver):
    key = sender.unread_keys[-1]
    before = await receiver.count_reads()
    value = await asyncio.to_thread(receiver.store.get_value, key)
    if value is None:
        return "miss"
    sender.unread_keys.pop()
    assert value == _make_value(key)
    return next(iter(await receiver.count_reads() - before), "not counted")


async def transfer(kind, sender, receiver):
    """Run one transfer, and return its path, or a description of its failure."""
    try:
        if kind == "read":
            return await _read_from_peer(sender, receiver)
        return await asyncio.to_thread(hand_off, sender.rank, receiver.rank, is_staged=kind == "staged")
    except (KvferryError, BlocksHeldError) as error:
        return str(error)


class Sidecars(tuple):
    __slots__ = ()

    async def expect_rdma(self, *rails, senders=(0, 1), seconds=RULE_SECONDS):
        """Require every kind of transfer from the hosts ``senders`` to use RDMA on exactly ``rails`` within ``seconds``."""
        started = time.monotonic()
        pending = dict.fromkeys(itertools.product(OVER_RDMA, senders))
        while True:
            is_last_round = time.monotonic() >= started + seconds
            for kind, host in tuple(pending):
                path = await transfer(kind, self[host], self[1 - host])
                ports = await self[host].list_used_ports(kind)
                pending[kind, host] = path, ports
                if path is OVER_RDMA[kind] and ports == {rail[host].name for rail in rails}:
                    del pending[kind, host]
            if not pending:
                break
            assert not is_last_round, f"not on RDMA after {seconds:g} s: {pending}"
            elapsed = time.monotonic() - started
            await asyncio.sleep(min(1.0 + elapsed / 4, seconds - elapsed))
        print(f"all transfers use RDMA after {time.monotonic() - started:.1f} s")
        await eventually(self._has_no_quarantine, "no block is quarantined", RULE_SECONDS)

    async def send_once(self):
        """Try both kinds of hand-off in both directions, and return their paths or failures."""
        return {await transfer(kind, *pair) for kind, pair in itertools.product(("staged", "direct"), (self, self[::-1]))}

    async def expect_tcp_with_warning(self):
        """Require hand-offs to work over TCP, and both sidecars to say so."""
        assert await self.send_once() == {Path.TCP}
        for sidecar in self:
            assert await sidecar.get_warning(), f"{sidecar.name} uses TCP without a warning"

    async def _has_no_quarantine(self):
        statuses = [await sidecar.get_status(kind) for sidecar, kind in itertools.product(self, _POOLS)]
        return not any(status.pool.quarantined for status in statuses)


@contextlib.asynccontextmanager
async def start_sidecars(folder, *, num_rails=1, path="allow=rdma,tcp"):
    """Yield the two sidecars. The first uses pyverbs and the second the ctypes binding. Their logs are printed at the end."""
    current = (sys.executable, "-m", "tests.rdma.recovery.daemon")
    commands = [(*current, "--pyverbs"), current]
    # A guest spends most of its time on the pages of queue pairs, so they are few and short. tests/sim/rails draws the defaults.
    flags = (f"--streams={num_rails}", "--rdma-queue-depth=2048")
    socket = folder / "directory.sock"
    async with directory_server(socket, knows_blocks=True) as directory, contextlib.AsyncExitStack() as stack:
        daemons = []
        for host, command in zip(HOSTS, commands, strict=True):
            own = (f"--listen={host.ipv4}:0", f"--data-listen={host.ipv4}:0", f"--path={path}", "--store-bytes=2MiB")
            daemon = Daemon(host.name, folder, f"unix:{socket}", *own, *flags, pool_bytes=2 << 20, within=host.command + command)
            stack.callback(lambda log=daemon.log: print(f"--- {log.name}\n{log.read_text()}"))
            stack.push_async_callback(daemon.close)
            daemons.append(daemon)
        clients = contextlib.ExitStack()
        stack.push_async_callback(asyncio.to_thread, clients.close)
        sidecars = Sidecars([await asyncio.to_thread(Sidecar, daemon, clients) for daemon in daemons])
        for sidecar in sidecars:
            stack.push_async_callback(sidecar.close)
            await sidecar.daemon.ready(directory)
        yield sidecars
        for daemon in daemons:
            assert daemon.process.poll() is None
            assert "Traceback" not in daemon.log.read_text()
