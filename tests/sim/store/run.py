"""What both scenarios do: install the machine, run calls in their processes, and collect violations."""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import tempfile
import traceback
from contextlib import contextmanager
from contextvars import Context
from pathlib import Path
from random import Random

from kvferry.errors import KvferryError
from kvferry.proto.codec import api
from kvferry.types import member_owner
from tests.sim.loop import Life, StuckError, current
from tests.sim.store.hosts import TIMEOUT_SECONDS
from tests.sim.store.machine import POLL_SECONDS, Machine
from tests.sim.store.threads import ThreadLoop

_SHM = "/dev/shm"


class Run:
    """``violations`` lists what went wrong. While ``is_calm``, no fault is in effect, and so no call may fail."""

    def __init__(self, plan, *, is_traced=False):
        self.plan = plan
        self.random = Random(f"run {plan.seed}")
        self.loop = ThreadLoop(self.random)
        self.violations = []
        self.trace = []
        self.is_calm = True
        self._is_traced = is_traced
        self._is_over = False

    def run(self):
        root = self._root = Path(tempfile.mkdtemp(prefix="sim-store-", dir=_SHM if os.access(_SHM, os.W_OK) else None))
        self.machine = Machine(self.plan, self.loop, self.random, root)
        try:
            with self.machine.installed(), self._capturing_logs():
                try:
                    self.loop.run_until_complete(self._play())
                except StuckError as error:
                    self.violate(f"stuck: {error}")
                finally:
                    self.violations += self.loop.errors
                    self._is_over = True
        finally:
            shutil.rmtree(root, ignore_errors=True)
        return self

    def log(self, line):
        if self._is_traced and not self._is_over:
            line = line.replace(str(self._root), "")
            self.trace.append(f"{self.loop.time():9.4f} {getattr(current(), 'name', '-'):8} {line}")

    def violate(self, what, error=None):
        if not self._is_over:
            self.violations.append(what)
            self.log(what + "".join(traceback.format_exception(error) if error else ()))

    def check_pools(self):
        """Check each pool's own invariants, and that nothing holds its blocks."""
        self.machine.growing.check()
        for process, store in self.machine.stores:
            store.check_invariants()
            if process.life is Life.RUNNING and (holdings := store.holdings()):
                self.violate(f"leak: {[each.owner for each in holdings]} still hold blocks")

    async def run_calls(self, calls, max_gap_seconds):
        """Start the calls one after another, and wait for those whose processes run."""
        started = []
        for tenant, call, item in calls:
            started.append((tenant, tenant.process.start(call(tenant, item))))
            await asyncio.sleep(max_gap_seconds * self.random.random())
        await self.wait(started)

    async def wait(self, started):
        deadline = self.loop.time() + TIMEOUT_SECONDS + 10.0
        while running := [task for tenant, task in started if not task.done() and tenant.process.life is Life.RUNNING]:
            if self.loop.time() > deadline:
                self.violate("stuck: a call has outlived its deadline")
                return
            await asyncio.wait(running, timeout=1.0)
        for tenant, task in started:
            task.result() if task.done() else tenant.calls.append(task)

    def interrupt(self, process, max_steps, fault, strike):
        def interrupt():
            self.log(f"{fault} strikes {process.name}")
            Context().run(strike)

        process.interrupt_after(self.random.randint(1, max_steps), interrupt)

    def pause(self, process, seconds):
        process.stop()
        self.machine.net.stopped(process)
        self.loop.call_later(seconds, process.go_on)

    async def close(self, tenant):
        await self.wait([(tenant, tenant.process.start(tenant.close()))])
        tenant.process.kill()

    async def attach(self, tenants, max_tries):
        """Return whether all running clients have attached."""

        async def attach(tenant):
            for _ in range(max_tries):
                try:
                    return await tenant.client._get_values([], 0.0, 2.0) == [] and await self._ping(tenant)
                except KvferryError:
                    await asyncio.sleep(POLL_SECONDS)
            return False

        started = [(each, each.process.start(attach(each))) for each in tenants if each.process.life is Life.RUNNING]
        await self.wait(started)
        return all(task.done() and task.result() for _, task in started)

    async def _ping(self, tenant):
        attachment = tenant.client._store.attachment
        await attachment.ask(api.RELEASE, member_owner("ping", attachment.attached.membership))
        return True

    @contextmanager
    def _capturing_logs(self):
        """Trace the product's log, in which a traceback is a violation."""
        handler = logging.Handler()
        logger = logging.getLogger("kvferry")
        handler.emit = lambda record: (
            self.violate(f"internal error: {record.getMessage()}", record.exc_info[1])
            if record.exc_info
            else self.log(record.getMessage())
        )
        before = logger.handlers, logger.propagate, logger.level
        logger.handlers = [handler]
        logger.propagate = False
        logger.setLevel(logging.INFO if self._is_traced else logging.ERROR)
        try:
            yield
        finally:
            logger.handlers, logger.propagate = before[:2]
            logger.setLevel(before[2])
