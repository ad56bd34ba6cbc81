"""The processes of a run: a sidecar that can be restarted, and the clients beside it."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import AsyncExitStack
from dataclasses import replace

import kvferry
from kvferry.common.options import parse
from kvferry.config import DaemonConfig
from kvferry.control import HAND_OVER_SECONDS
from kvferry.kvstore.daemon.sidecar import Sidecar
from kvferry.types import DiskWrite, Eviction
from tests.sim.loop import Life
from tests.sim.store.oracle import Memory
from tests.sim.store.plan import BLOCK_BYTES
from tests.sim.store.threads import FreezingProcess

TIMEOUT_SECONDS = 20.0
_RECORD_BYTES = 64
_DEFAULTS = parse(DaemonConfig, ["--pool-bytes=4KiB"], {}, prog="daemon")
_WITH_QUOTA = parse(DaemonConfig, ["--pool-bytes=4KiB", "--quota=a=50%"], {}, prog="daemon")


class Host:
    """A sidecar with its drives. ``memory`` is the oracle of its current pool, and ``clients`` are the ones that are in use."""

    def __init__(self, name, plan, loop, machine, violate):
        self.name = name
        self.drives = [machine.files.get_drive(f"{name}{rank}") for rank in range(plan.num_drives if plan.drive_blocks else 0)]
        self.socket_dir = machine.root / f"run-{name}"
        self.socket_drive = machine.files.get_drive(self.socket_dir.name)
        self.clients = []
        self.process = None
        self.sidecar = None
        self.memory = Memory(0)
        self._plan = plan
        self._loop = loop
        self._files = machine.files
        self._violate = violate
        self._stop = self._serving = None

    @property
    def is_up(self):
        return self.process is not None and self.process.life is not Life.DEAD

    def clear_socket_dir(self):
        """Lose what is there, as a reboot or a new pod does."""
        shutil.rmtree(self.socket_dir, ignore_errors=True)

    def start(self):
        self.socket_dir.mkdir(exist_ok=True)
        process = self.process = FreezingProcess(self.name, self._loop)
        process.at_end(lambda: self._files.unlock(process))
        self.memory = Memory(0 if "quota" in self._plan.features else self._plan.pool_blocks)
        self._stop = asyncio.Event()
        self._serving = process.start(self._serve(process, self._stop))

    async def stop(self):
        """Stop the sidecar as SIGTERM does, and return whether it exited within the time that its supervisor allows."""
        process = self.process
        self._stop.set()
        await asyncio.wait([self._serving], timeout=HAND_OVER_SECONDS + 10.0)
        process.kill()
        return self._serving.done()

    async def _serve(self, process, stop):
        try:
            async with AsyncExitStack() as stack:
                sidecar = Sidecar(self._configure(), stack)
                sidecar._host = self.name
                self.sidecar = sidecar
                async with sidecar.running():
                    await stop.wait()
        except Exception as error:  # noqa: BLE001 - any error ends a sidecar
            self._violate(f"the sidecar crashed: {getattr(error, 'exceptions', [error])!r}", error)
            process.kill()

    def _configure(self):
        plan = self._plan
        return replace(
            _WITH_QUOTA if "quota" in plan.features else _DEFAULTS,
            node=self.name,
            socket_dir=self.socket_dir,
            store_bytes=plan.pool_blocks * BLOCK_BYTES // plan.num_drives,
            eviction=Eviction(plan.eviction),
            disk_dir=self.drives[0].path.with_name(self.name + "{rank}") if self.drives else None,
            disk_bytes=plan.drive_blocks * (BLOCK_BYTES + _RECORD_BYTES) or _DEFAULTS.disk_bytes,
            disk_write=DiskWrite(plan.disk_write if self.drives else "through"),
            directory="directory:1" if "peer" in plan.features else _DEFAULTS.directory,
            object_url="s3://bucket" if "objects" in plan.features else "",
        )


class Tenant:
    """A process with one client. With ``is_released``, it leaves out what clients have learned since the last release."""

    def __init__(self, host, plan, loop, tenant, model, rank, *, is_released):
        self.host = host
        self.tenant = tenant
        self.model = model
        self.process = FreezingProcess(f"{tenant}{rank}@{host.name}", loop)
        self.process.is_released = is_released
        self.calls = []
        options = {"namespace": tenant, "timeout": TIMEOUT_SECONDS, "replace": True}
        if plan.pool == "values":
            spec = None
            options["value_block_bytes"] = BLOCK_BYTES
        else:
            shape = {"layers": 1, "heads": 1, "head_dim": BLOCK_BYTES, "dtype": "uint8", "block_tokens": 1, "latent": True}
            spec = kvferry.KVSpec(model, **shape, tp_rank=rank % plan.num_drives, tp_size=plan.num_drives)
            options["ranks_per_sidecar"] = plan.num_drives
        self.client = kvferry.AsyncClient(spec, host.socket_dir, **options)

    async def close(self):
        await self.client.close()

    def owns(self, item):
        return (item.tenant, item.model) == (self.tenant, self.model)
