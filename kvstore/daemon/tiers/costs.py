"""Estimates the time per block of local prefill and of reads from peers, and counts those reads. Pure; ``now`` is in seconds."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass
from enum import Enum

from kvferry.common.bounded import BoundedDict
from kvferry.errors import Reason
from kvferry.node import ReadCount
from kvferry.types import NodeAddress, OwnerId, Path

READ_OVERHEAD_SECONDS = 0.003
"""Fixed cost of a remote read: about 1.5 ms for the directory lookup, and as much for a small pull."""

MAX_READ_SECONDS = 500.0
"""The deadline of a read from a peer that keeps making progress."""

_WEIGHT = 0.25  # The weight of the newest sample in the moving averages.
# A peer's or tier's estimated read time is multiplied by this whenever it is skipped as too slow, so that it is eventually
# retried.
_DECAY = 0.98
_MAX_PEERS = 256
# The maximum number of running prefills whose start times are kept, to estimate the cost of recomputing KV. Beyond it the oldest
# is dropped, because a crashed client never reports that its prefill has ended.
_MAX_TIMED = 4096
# The assumed prefill time per block until one has been measured. It is so high that reading a cached block always seems faster
# than recomputing it.
_COMPUTING_SECONDS = 1.0
_COMPLETE = "complete"


class Cost:
    """The moving average of the ``seconds`` that reading one block takes from one peer, disk or bucket. It starts at 0."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def took(self, blocks: int, seconds: float) -> None:
        """Update the average read time per block, after a read of ``blocks`` blocks completed or timed out in ``seconds``."""
        self.seconds += _WEIGHT * (seconds / blocks - self.seconds)

    def passed_over(self) -> None:
        """Lower the estimated read time of a source that was skipped as too slow, so that it is eventually tried again."""
        self.seconds *= _DECAY

    def pays(self, most: float) -> bool:
        """Return whether reading a block is estimated to take less than ``most`` seconds.

        If not, lower the estimate a little. A skipped source gives no new samples, so it would otherwise never be tried again.
        """
        if self.seconds < most:
            return True
        self.passed_over()
        return False


class CostModel:
    """Moving averages of seconds per block for local prefill and for each peer."""

    def __init__(self) -> None:
        self._computing: float | None = None
        # Each peer's read time per block, least recently read peer first.
        self._reading = BoundedDict[NodeAddress, Cost](_MAX_PEERS)
        self._started = BoundedDict[OwnerId, float](_MAX_TIMED)
        # The ID of the request that most recently finished computing KV blocks, and the time at which it did.
        self._filled: tuple[OwnerId | None, float] = None, -math.inf
        # The last time that any request except the one in ``_filled`` finished computing blocks. It is used to detect overlapping
        # prefills, whose durations would distort the estimate of compute time per block.
        self._other_filled = -math.inf

    def begin(self, owner: OwnerId, now: float) -> None:
        """Start timing the prefill of the request ``owner``, which has just acquired its KV blocks."""
        self._started[owner] = now

    def computed(self, owner: OwnerId, blocks: int, now: float) -> None:
        """Update the estimated prefill time per block, now that the request ``owner`` has computed and cached ``blocks`` blocks.

        Only a request's first call counts, because later blocks may come from decoding. It is skipped too if another request
        computed blocks meanwhile, which would inflate the time.
        """
        started = self._started.pop(owner, None)
        (latest, when) = self._filled
        if latest != owner:
            self._other_filled = when
        self._filled = owner, now
        if started is not None and blocks and self._other_filled <= started:
            each = (now - started) / blocks
            self._computing = each if self._computing is None else self._computing + _WEIGHT * (each - self._computing)

    def forget(self, owner: OwnerId) -> None:
        """Stop timing the prefill of a request that has released its blocks."""
        self._started.pop(owner, None)

    def worker_left(self) -> None:
        """Discard the start times of unfinished prefills, because the engine's worker has disconnected from the sidecar."""
        self._started.clear()

    def read(self, peer: NodeAddress, blocks: int, seconds: float) -> None:
        """Record a read from ``peer`` that completed or timed out after ``seconds``."""
        self._reading.touch(peer, Cost).took(blocks, max(0.0, seconds - READ_OVERHEAD_SECONDS))

    def passed_over(self, peer: NodeAddress) -> None:
        """Lower the estimated read time of a peer that was skipped as too slow, so that it is eventually tried again."""
        if peer in self._reading:
            self._reading[peer].passed_over()

    def computing(self) -> float:
        """Return the prefill time per block in seconds."""
        return _COMPUTING_SECONDS if self._computing is None else self._computing

    def get_measured(self) -> float:
        """Return the prefill time per block in seconds, or 0 before the first sample."""
        return self._computing or 0.0

    def reading(self, peer: NodeAddress) -> float:
        """Return the read time per block in seconds, excluding the fixed cost. It is 0 for an unknown peer."""
        return self._reading[peer].seconds if peer in self._reading else 0.0

    def saved(self, peer: NodeAddress) -> float | None:
        """Return the seconds per block that reading from ``peer`` saves over prefill, or None until a prefill has been timed."""
        return None if self._computing is None else self._computing - self.reading(peer)


@dataclass
class Backlog:
    """The total size of the unfinished reads from one peer, and how often a read was seen to make progress."""

    nbytes: int = 0
    num_arrivals: int = 0


class ReadCounters:
    """Counts reads from peers and their blocks, by outcome and transport. Both are enums, so the table is bounded."""

    def __init__(self) -> None:
        self.num_replicas = 0  # The prefixes that were copied to a peer because they are read so often.
        self._reads: Counter[tuple[str, Path | None]] = Counter()
        self._blocks: Counter[tuple[str, Path | None]] = Counter()

    def complete(self, path: Path, blocks: int) -> None:
        """Count a successful read of ``blocks`` blocks from a peer over the transport ``path``."""
        self._reads[_COMPLETE, path] += 1
        self._blocks[_COMPLETE, path] += blocks

    def failed(self, reason: Reason) -> None:
        """Count a read from a peer that has failed for ``reason``."""
        self._reads[reason.value, None] += 1

    def counts(self) -> tuple[ReadCount, ...]:
        """Return the non-zero counters in a stable order."""
        return tuple(ReadCount(*kind, self._reads[kind], self._blocks[kind]) for kind in sorted(self._reads, key=str))


class PrefetchOutcome(Enum):
    """How a Prefetch call ended. The values are metric labels."""

    RESTORED = "restored"
    CACHED = "cached"
    MISSED = "missed"
    SKIPPED = "skipped"
    ABORTED = "aborted"
