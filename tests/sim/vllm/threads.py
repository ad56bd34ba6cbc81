"""Runs the connector's threads in simulated time. A call that would block an engine runs the event loop until it can return."""

import asyncio
import threading
from types import SimpleNamespace

from tests.sim.data_net import Violation
from tests.sim.handoff.sockets import SocketLoop

_MAX_BLOCKING_SECONDS = 120.0


class Loop(SocketLoop):
    """The event loop of every process. Engines run outside its callbacks, so that they can block."""

    def run_until(self, is_done, seconds=None):
        """Return whether ``is_done()`` became true in time. Without ``seconds``, it must."""
        if is_done():
            return True
        expired = []
        timer = self.call_later(_MAX_BLOCKING_SECONDS if seconds is None else seconds, expired.append, True)
        while not (is_done() or expired):
            self._run_once()
        timer.cancel()
        if seconds is None and expired:
            raise Violation("an engine thread blocks forever")
        return is_done()

    def run_blocking(self, work, _loop):
        """Take the place of ``asyncio.run_coroutine_threadsafe``."""
        task = self.create_task(work)
        return SimpleNamespace(result=lambda _=None: self.run_until(task.done) and task.result())


class Condition:
    def __enter__(self):
        pass

    def __exit__(self, *_):
        pass

    def notify_all(self):
        pass

    def wait_for(self, is_done, seconds):
        return asyncio.get_running_loop().run_until(is_done, seconds)


def wait_for_load(loads, seconds):
    """Take the place of ``Loads.wait``."""
    asyncio.get_running_loop().run_until(lambda: not loads._ended.empty(), seconds)


THREADING = SimpleNamespace(
    Condition=Condition, Lock=threading.Lock, Thread=lambda **_: SimpleNamespace(start=lambda: None, is_alive=lambda: False)
)
"""Takes the place of the module ``threading`` in the connector."""
