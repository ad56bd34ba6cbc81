"""What operators and faults do to a fleet. Each event takes a host that is up, and lasts until the world recovers."""

from __future__ import annotations

import asyncio
import shutil
from functools import partial

from kvferry.control import Drain, PinPrompt
from kvferry.errors import KvferryError
from kvferry.proto.codec import api, rpc
from kvferry.types import Pin
from tests.sim.store.fleet.plan import FAULTS

_DRAIN_SECONDS = 8.0
_NOTICE_SECONDS = 0.6
_MAX_FAULT_SECONDS = 12.0  # for the faults that a call may wait out


class Events:
    def __init__(self, world):
        self._world = world
        self._machine = world.machine
        self._random = world.random

    async def strike(self, name):
        world = self._world
        if hosts := [each for each in world.hosts if each.is_up]:
            host = self._random.choice(hosts)
            world.log(f"event: {name} on {host.name}")
            if name in (*FAULTS, "fill_file_system"):
                world.is_calm = False
            await getattr(self, name)(host)

    def end_faults(self):
        for process in self._world.loop.processes:
            process.steps_left = None
            process.go_on()
        for host in self._world.hosts:
            for drive in (*host.drives, host.socket_drive):
                drive.repair()
        self._machine.net.isolated.clear()
        self._machine.directory.unreachable_from.clear()
        self._machine.bucket.repair()

    # Operations.

    async def stop(self, host):
        world = self._world
        if world.is_calm:
            world.copies.flush(host)
        if not await host.stop() and world.is_calm:
            world.violate(f"stuck: {host.name} did not stop in time")
        if not world.is_calm:  # It may have been unable to record a clean stop.
            host.killed_at = min(host.killed_at, world.loop.time())

    async def restart(self, host):
        await self.stop(host)
        await self._world.start([host])

    async def drain(self, host):
        """Drain a host, perhaps into successors that have their own values only on disk."""
        world = self._world
        for other in world.hosts:
            if other is not host and other.is_up and self._random.random() < 0.6:
                await world.traffic.evict(other)
        if "tight_pools" not in world.plan.features:
            await world.traffic.put_only_on(host)
        in_memory = world.copies.list_in_memory(host)
        async with rpc.connect(f"{host.name}:control") as channel:
            try:
                async for progress in rpc.stream(channel, api.DRAIN, Drain(_DRAIN_SECONDS), _DRAIN_SECONDS + 2, host.name):
                    world.log(str(progress))
            except KvferryError as error:
                if world.is_calm:
                    world.violate(f"needless error: drain {host.name}: {error}")
        await self.stop(host)
        if world.is_calm:
            world.copies.migrate(in_memory)

    async def change_format(self, _):
        """Restart all engines with other weights or another block size, or roll that back. Their sidecars keep running."""
        world = self._world
        world.model = "n" if world.model == "m" else "m"
        for host in world.hosts:
            for client in host.clients:
                client.process.kill()
            world.copies.lose_memory(host)
        await asyncio.sleep(0.01)
        await world.start([each for each in world.hosts if each.is_up])
        if self._random.random() < 0.6:
            await world.traffic.put_all()

    async def replace_host(self, host):
        """Stop a host. The one that takes its name has empty drives."""
        await self.stop(host)
        self._world.contract.end_sidecar(host.name, has_disk=False)
        self._world.copies.lose_disk(host)
        host.clear_socket_dir()
        if host.drives:
            shutil.rmtree(host.drives[0].path, ignore_errors=True)

    async def pin(self, host):
        """Pin the chains that a pool has. Small pools get soft pins, because a put of their whole size must succeed."""
        client = self._random.choice(host.clients)
        pin = Pin.SOFT if "tight_pools" in host.settings.features else self._random.choice((Pin.SOFT, Pin.HARD))
        chains = [each for each in self._world.items if each.tags and client.owns(each)]
        async with rpc.connect(f"{host.name}:control#store{client.place.pool * host.settings.num_drives}") as channel:
            for chain in chains:
                key = client.client._key_space.hash_names([str(tag) for tag in chain.tags])[-1]
                try:
                    await rpc.call(channel, api.PIN_PROMPT, PinPrompt(key.hex(), pin), 2.0, host.name)
                except KvferryError as error:
                    self._world.log(f"pin {chain}: {error}")

    async def expire_object(self, _):
        self._machine.bucket.expire_oldest()

    # Faults.

    async def crash(self, host):
        self._interrupt(host, host.process, "a crash", host.crash)

    async def lose_power(self, host):
        def cut():
            host.crash()
            self._machine.files.lose_power(host.drives)
            self._world.copies.lose_disk(host)
            host.clear_socket_dir()

        self._machine.files.write_back()
        self._interrupt(host, host.process, "a power failure", cut)

    async def freeze(self, host):
        self._interrupt(host, host.process, "a freeze", partial(self._world.pause, host.process, self._random.choice((2.0, 9.0))))

    async def kill_client(self, host):
        process = self._random.choice(host.clients).process
        self._interrupt(host, process, "a crash", process.kill)

    async def partition(self, host):
        host.is_disturbed = True
        self._machine.net.isolated.add(host.name)
        if self._random.random() < 0.3:
            self._machine.directory.unreachable_from.add(host.name)

    async def fail_directory(self, host):
        await self.empty_directory(host)
        self._machine.directory.unreachable_from.update(each.name for each in self._world.hosts)

    async def empty_directory(self, _):
        self._world.is_directory_whole = False
        self._machine.directory.lose_data()

    async def fail_drive(self, host):
        if host.drives:
            drive = self._random.choice(host.list_drives(self._random.choice(host.list_places())))
            drive.fault = self._random.choice(("fail", "fail", "read_only", "stall"))
            self._world.log(f"{drive.path} has the fault {drive.fault}")
            self._world.loop.call_later(_MAX_FAULT_SECONDS, self._repair, drive)
            if self._random.random() < 0.6:  # The sidecar notices the fault before the next change.
                await self._world.traffic.put_filler(host, 1)
                await asyncio.sleep(_NOTICE_SECONDS)

    async def fill_file_system(self, host):
        """Let other programs take all free space on a host's drives, in its socket directory, or in both."""
        for drive in self._random.choice((host.drives, [host.socket_drive], [*host.drives, host.socket_drive])):
            self._world.log(f"{drive.path} is full")
            drive.free_bytes = 0

    async def damage(self, host):
        host.is_disk_suspect = True
        self._world.copies.lose_disk(host)
        self._machine.bucket.damage()
        for drive in host.drives:
            self._machine.files.damage(drive)

    async def fail_bucket(self, _):
        self._machine.bucket.is_failing = self._random.random() < 0.5
        self._machine.bucket.max_seconds = self._random.choice((0.3, 3.0))
        self._machine.bucket.draw_faults()

    def _repair(self, drive):
        self._world.contract.end_faults()
        drive.repair()

    def _interrupt(self, host, process, what, strike):
        host.is_disturbed = True
        if self._random.random() < 0.4:
            strike()
        else:
            self._world.interrupt(process, 80 if process is host.process else 20, what, strike)
