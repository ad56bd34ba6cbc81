"""Runs work that may block indefinitely on dedicated daemon threads."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Hashable
from concurrent import futures
from concurrent.futures import Executor, Future
from typing import Any, ParamSpec, TypeVar

from kvferry.transfer.setup_threads import PeerExecutor

log = logging.getLogger(__name__)

_RETRY_SECONDS = 0.5

P = ParamSpec("P")
R = TypeVar("R")


def in_own_thread(work: Callable[[], R]) -> asyncio.Future[R]:
    """Run ``work`` on a new thread. Unlike asyncio's executor, the thread does not delay process exit."""
    return asyncio.get_running_loop().run_in_executor(OwnThreads(), work)


def in_setup_thread(peer: Hashable, work: Callable[[], R], *, is_urgent: bool = True) -> asyncio.Future[R]:
    """Run ``work``, which connects to ``peer``, on the bounded thread pool that the process uses for opening connections."""
    return asyncio.get_running_loop().run_in_executor(PeerExecutor(peer, is_urgent=is_urgent), work)


class OwnThreads(Executor):
    """An executor that starts one daemon thread per task.

    Call ``submit`` from a running event loop: if a thread cannot be started, a retry is scheduled on that loop.
    """

    def __init__(self) -> None:
        self._working: set[Future[Any]] = set()

    def is_quiet(self, seconds: float | None) -> bool:
        """Wait up to ``seconds`` for all submitted work, and return whether it has finished."""
        return not futures.wait(set(self._working), seconds).not_done

    def submit(self, fn: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        done: Future[R] = Future()
        done.set_running_or_notify_cancel()  # Mark the future as running at once, so that it cannot be cancelled.
        self._working.add(done)
        done.add_done_callback(self._working.discard)

        def run() -> None:
            try:
                done.set_result(fn(*args, **kwargs))
            except Exception as error:  # noqa: BLE001 - passed to the future
                done.set_exception(error)

        self._start(run)
        return done

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        if wait:
            self.is_quiet(None)

    def _start(self, run: Callable[[], None]) -> None:
        try:
            threading.Thread(target=run, name="kvferry-own", daemon=True).start()
        except RuntimeError as error:
            log.warning("cannot start a thread, retrying: %s. Raise the process limit.", error)
            asyncio.get_running_loop().call_later(_RETRY_SECONDS, self._start, run)
