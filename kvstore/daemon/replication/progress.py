"""Bounds the wait for a pull by its progress.

Pulls from one peer queue behind each other, so the progress of any of them counts for all.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from enum import IntEnum

from kvferry.errors import DeadlineExceededError, Stage, Where
from kvferry.kvstore.daemon.tiers.costs import Backlog

_BASE_SECONDS = 0.5
# Only whole frames show as progress, and those that a link has in flight may all complete together.
_BYTES_IN_FLIGHT = 16 << 20
_SLOWEST_BYTES_PER_SECOND = 20e6
_POLL_SECONDS = 0.1


class Patience(IntEnum):
    """How long a read may go without progress, relative to one whose engine can compute the blocks instead."""

    ENGINE = 1
    CLIENT = 5
    BACKGROUND = 20

    def compute_timeout(self, nbytes: int = 0) -> float:
        """Return the seconds that a peer has to respond with ``nbytes``."""
        return self * (_BASE_SECONDS + nbytes / _SLOWEST_BYTES_PER_SECOND)


@asynccontextmanager
async def require_progress(
    peer: str,
    seconds: float,
    patience: Patience,
    backlog: Backlog,
    num_blocks: int,
    block_bytes: int,
    count_missing: Callable[[], int],
) -> AsyncIterator[None]:
    """Interrupt this context with DeadlineExceededError after ``seconds``, or once nothing arrives from ``peer``.

    The context waits for ``num_blocks``. The result of ``count_missing`` changes whenever a part of them arrives.
    """
    loop = asyncio.get_running_loop()
    nbytes = num_blocks * block_bytes
    max_unseen_bytes = max(_BYTES_IN_FLIGHT, block_bytes)
    num_missing = count_missing()
    num_arrivals = backlog.num_arrivals
    idle_seconds = 0.0
    timer: asyncio.TimerHandle

    def note_arrivals() -> None:
        nonlocal num_missing
        before = num_missing
        num_missing = count_missing()
        backlog.num_arrivals += num_missing != before

    def poll() -> None:
        nonlocal timer, num_arrivals, idle_seconds
        note_arrivals()
        # Polls are counted instead of timed, so that a pause of this process is not blamed on the peer.
        idle_seconds = idle_seconds + _POLL_SECONDS if num_arrivals == backlog.num_arrivals else 0.0
        num_arrivals = backlog.num_arrivals
        if idle_seconds < patience.compute_timeout(min(backlog.nbytes, max_unseen_bytes)):
            timer = loop.call_later(_POLL_SECONDS, poll)
        elif not timeout.expired():
            timeout.reschedule(loop.time())

    timer = loop.call_later(_POLL_SECONDS, poll)
    backlog.nbytes += nbytes
    try:
        async with asyncio.timeout(seconds) as timeout:
            yield
        note_arrivals()
    except TimeoutError:
        where = Where(stage=Stage.HANDOFF, peer=peer)
        why = f"nothing arrived for {idle_seconds:.1f} s" if idle_seconds else f"it took over {seconds:.1f} s"
        raise DeadlineExceededError("the read has stalled", where=where, why=why) from None
    finally:
        timer.cancel()
        backlog.nbytes -= nbytes
