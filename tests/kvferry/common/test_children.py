"""Signals for children that asyncio has started."""

import asyncio
import os
import signal
import threading

from kvferry.common.children import kill_child, signal_child


async def test_child_that_exits_just_before_a_signal_keeps_its_exit_status(monkeypatch, caplog):
    was_signaled = threading.Event()
    waitpid = os.waitpid

    def reap_late(pid, options):
        """Delay the thread in which Python 3.11 reaps a child. Later versions reap it on the event loop."""
        if threading.current_thread() is not threading.main_thread():
            was_signaled.wait(30)
        return waitpid(pid, options)

    monkeypatch.setattr(os, "waitpid", reap_late)
    process = await asyncio.create_subprocess_exec("sh", "-c", "read line; exit 3", stdin=asyncio.subprocess.PIPE)
    process.stdin.write(b"\n")
    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)  # noqa: ASYNC222 - the event loop must not see the exit yet
    signal_child(process, signal.SIGTERM)
    was_signaled.set()
    assert await process.wait() == 3
    assert not caplog.records


async def test_killing_a_child_twice_raises_no_error():
    process = await asyncio.create_subprocess_exec("sleep", "60")
    await kill_child(process)
    await kill_child(process)
    assert process.returncode == -signal.SIGKILL
