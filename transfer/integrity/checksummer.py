"""Compute page checksums, on a background thread unless they are small, so that transfer and control threads stay responsive.

If only a sample of the blocks is verified, each layer is hashed as it becomes ready, so little is left to hash at the end. A
receiver that gets all layers at once hashes block by block instead. Such checksums miss a page that changes after it was hashed.
The native core's threads do this early hashing and do not report back, so they cost Python no wake-up. ``--verify full`` hashes
everything at the end. Models with sliding windows are hashed only once all pages are ready, and those with layers of unequal size
never layer by layer.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import lru_cache
from queue import SimpleQueue
from typing import NamedTuple, Protocol

import numpy as np

from kvferry.common.logs import shown
from kvferry.common.supervisor import restarting, surviving
from kvferry.handoff import Grant
from kvferry.layout import Layout
from kvferry.transfer import native
from kvferry.transfer.integrity.checksums import (
    checked_blocks,
    checksummed,
    count_ordered_layers,
    find_whole_blocks,
    plan_first_block,
)
from kvferry.transfer.plan import Blocks, find_overlap
from kvferry.transfer.regions import Bytes, Regions

log = logging.getLogger(__name__)

# Up to this many bytes are hashed on the calling thread, because waking another thread would take about as long.
_MAX_INLINE_BYTES = 512 << 10
# Once a transfer waits only for its checksums, up to this many bytes are hashed on the calling thread, because background hashing
# has nothing left to overlap with. This is twice what --verify=sampled hashes for the largest single write.
_MAX_AWAITED_BYTES = 16 << 20
# No new background job is started if at most this many of a transfer's bytes remain to be hashed. They are hashed when the
# transfer ends.
_MAX_TAIL_BYTES = 128 << 10

ChecksumCallback = Callable[[Sequence[int]], None]
"""Callback that receives one checksum for each block that is selected for verification, in token order."""

_Work = tuple[Grant, Callable[[], object]]


class Checks(Protocol):
    """Interface for asynchronous checksum computation, used by both the sender and the receiver of a hand-off."""

    def start(self, blocks: Blocks, target: Layout, grant: Grant, told: ChecksumCallback, pool: Layout | None = None) -> None:
        """Start computing the checksums of a hand-off's KV blocks.

        Args:
            blocks: The local blocks that hold the KV, in token order.
            target: The layout of the receiver's pool.
            grant: The receiver's permission for the transfer, which also says which blocks need a checksum.
            told: The callback that receives the checksums. It is never called synchronously, or after :meth:`close`.
            pool: The layout of ``blocks``, if it is not that of the local pool.
        """

    def close(self) -> None:
        """Wait for the running computation to finish. No page is read after this returns."""


class Checksummer:
    """Computes checksums of one pool's KV blocks in the background, so that transfers can be verified. Thread-safe.

    Its worker thread starts on first use, and hashes about as fast as one thread can copy memory.

    Args:
        layout: The pool's KV layout.
        regions: The registered memory regions. The caller remains responsible for closing them.
        region: The ID of the memory region that holds the pool, from offset 0 on.
    """

    def __init__(self, layout: Layout, regions: Regions, region: int) -> None:
        self._layout = layout
        self._regions = regions
        self._region = region
        self._lock = threading.Lock()
        # A plain queue costs each hand-off several times less than a ThreadPoolExecutor.
        self._queue: SimpleQueue[_Work | None] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._workers: native.HashWorkers | None = None
        self._is_closed = False
        # Which layers and bytes to hash for the latest pair of local and receiver layouts. The next hand-off with the same pair
        # reuses this, which avoids a slow cache lookup by layout.
        self._geometry: _Geometry | None = None

    def start(self, blocks: Blocks, target: Layout, grant: Grant, told: ChecksumCallback, pool: Layout | None = None) -> None:
        layout = pool or self._layout
        self.post(grant, lambda: told(native.checksums(self.memory, *checksummed(layout, blocks, target, grant))))

    @property
    def memory(self) -> Bytes:
        return self._regions.memory(self._region)

    def _start_hashing(self, hasher: native.Hasher, num_steps: int = 1, total: int = 1) -> None:
        """Advance ``hasher`` in the background.

        If no thread can be started, the work is left to the thread that collects the result.
        """
        with self._lock:
            if self._is_closed:
                return
            try:
                self._workers = self._workers or native.HashWorkers(self.memory)
                self._workers.start(hasher, num_steps, total)
            except RuntimeError:
                pass

    def submit(self, grant: Grant, work: Callable[[], object]) -> Future[None]:
        """Run ``work`` on the checksum thread, after all earlier work, and return a future that is done once it has run."""
        future: Future[None] = Future()
        self.post(grant, work)
        self.post(grant, lambda: future.set_result(None))
        return future

    def post(self, grant: Grant, work: Callable[[], object]) -> None:
        """Run ``work`` on the worker thread, after all earlier work. A failure is logged, and its hand-off times out."""
        with self._lock:
            try:
                if self._is_closed:
                    raise RuntimeError("the pool is closed")
                if self._thread is None:
                    thread = threading.Thread(target=self._run, name="kvferry-checksums", daemon=True)
                    thread.start()
                    self._thread = thread
            except RuntimeError as error:
                log.info("could not schedule checksum computation %s", shown(request=grant.request, grant=grant.grant, why=error))
            else:
                self._queue.put((grant, work))

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
        if self._workers is not None:
            self._workers.close()
        if self._thread is not None:
            self._queue.put(None)
            self._thread.join()

    @restarting("checksums")
    def _run(self) -> None:
        while (item := self._queue.get()) is not None and not self._is_closed:
            with surviving("checksums"):
                item[1]()
            # Drop the reference to the finished job, which would keep its hand-off in memory while this thread waits for the
            # next.
            del item


class RunningChecksums:
    """The checksums of one hand-off, computed as its layers or blocks become final, so that few bytes remain after the last.

    Call its methods under one lock.
    """

    def __init__(self, checks: Checksummer, pool: Layout, blocks: Blocks, target: Layout, grant: Grant) -> None:
        self._checks = checks
        geometry = checks._geometry
        if geometry is None or geometry.pool is not pool or geometry.target is not target:
            geometry = checks._geometry = _Geometry(pool, target, *_measure_overlap(pool, target))
        self._pool, self._target, self._num_steps, self._num_layers, self._token_bytes, self._pattern = geometry
        self._blocks = blocks
        # The transfer's token range and destination blocks. When advance_tokens() starts hashing the leading tokens, it removes
        # them from this range so that they are not hashed twice.
        self._grant = grant
        # One hasher for each range of tokens whose hashing has started before the rest of the prompt was ready.
        self._parts: list[native.Hasher] = []
        # The hasher is created on first use, so that computing which bytes to hash does not delay the start of the transfer.
        self._hasher: native.Hasher | None = None
        self._step_bytes = self._count_bytes(grant) // self._num_steps
        self._num_started = 0

    def advance(self, num_layers: int) -> None:
        """Record that the KV of the first ``num_layers`` layers will no longer change, so that it can be hashed early.

        To limit thread wake-ups, a background job starts only once it can hash at least half of the remaining layers.
        """
        if num_layers >= self._num_layers:
            self.advance_all()
        elif self._num_started + self._num_steps <= 2 * num_layers < 2 * self._num_steps:
            self._start(num_layers, _MAX_TAIL_BYTES)

    def advance_tokens(self, end_token: int) -> None:
        """Record that the KV of the tokens before ``end_token`` will no longer change, so that it can be hashed early."""
        if end_token >= self._grant.tokens:
            self.advance_all()
        elif not (self._num_started or self._pool.windows):
            end_token -= end_token % self._target.block_tokens
            part = _narrow(self._grant, self._grant.cached_tokens, end_token)
            if self._count_bytes(part) > _MAX_INLINE_BYTES:
                self._grant = _narrow(self._grant, end_token, self._grant.tokens)
                self._step_bytes = self._count_bytes(self._grant) // self._num_steps
                self._parts.append(self._plan(part))
                self._checks._start_hashing(self._parts[-1])

    def advance_all(self) -> bool:
        """Start hashing the rest of the transfer's KV in the background, now that all of it is ready.

        Return True if all hashing has been passed to a background thread, and False if the rest is too small to be worth that.
        """
        self._start(self._num_steps, _MAX_INLINE_BYTES)
        return self._num_started == self._num_steps

    def finish(self, on_done: ChecksumCallback, *, is_awaited: bool = False) -> Sequence[int] | None:
        """Finish computing the transfer's checksums, on this thread if little remains to hash and otherwise in the background.

        In the first case, return the checksums. In the second, return None and pass them to ``on_done`` later.

        Set ``is_awaited`` if all data has been transferred. That raises the limit for hashing on this thread, because background
        hashing has no transfer left to overlap with.
        """
        if (checksums := self.finish_inline(is_awaited=is_awaited)) is None:
            hashers = self._list_hashers()
            self._checks.post(self._grant, lambda: on_done(self._hash(hashers)))
        return checksums

    def finish_inline(self, *, is_awaited: bool = True) -> Sequence[int] | None:
        """Finish hashing on this thread and return all of the transfer's checksums, or None if too many bytes remain for that."""
        hashers = self._list_hashers()
        num_remaining = 0
        for hasher in hashers:
            num_remaining += hasher.num_remaining
        return None if num_remaining > (_MAX_AWAITED_BYTES if is_awaited else _MAX_INLINE_BYTES) else self._hash(hashers)

    def _list_hashers(self) -> list[native.Hasher]:
        self._hasher = self._hasher or self._plan(self._grant)
        return [*self._parts, self._hasher]

    def _start(self, num_steps: int, min_bytes: int) -> None:
        """Start hashing the first ``num_steps`` layers on a background thread.

        Do nothing if the layers whose hashing has not started total at most ``min_bytes``, which is not worth waking a thread.
        """
        if (self._num_steps - self._num_started) * self._step_bytes > min_bytes:
            self._hasher = self._hasher or self._plan(self._grant)
            self._num_started = num_steps
            self._checks._start_hashing(self._hasher, num_steps, self._num_steps)

    def _count_bytes(self, grant: Grant) -> int:
        """Return an upper bound on the number of bytes to checksum for the incoming transfer ``grant``."""
        num_tokens = len(checked_blocks(self._target, grant)) * self._target.block_tokens
        return min(num_tokens, grant.tokens - grant.cached_tokens) * self._token_bytes

    def _plan(self, grant: Grant) -> native.Hasher:
        if self._pattern and (blocks := find_whole_blocks(self._pool, self._blocks, self._target, grant)):
            return self._pattern.plan(blocks)
        offsets, lengths, ends = checksummed(self._pool, self._blocks, self._target, grant)
        return native.Hasher(offsets.view(np.uint64), lengths.view(np.uint64), ends.view(np.uint64))

    def _hash(self, hashers: Sequence[native.Hasher]) -> list[int]:
        memory = self._checks.memory
        checksums = []
        for hasher in hashers:
            checksums += hasher.advance(memory, 1, 1)
        return checksums


class _Geometry(NamedTuple):
    """The layers and bytes to checksum in a transfer, given the local layout ``pool`` and the receiver's ``target``.

    Attributes:
        num_steps: The number of hashing passes: one per layer, or 1 if the layers cannot be hashed separately.
        pattern: The byte ranges to hash within a block, or None if they differ between blocks.
    """

    pool: Layout
    target: Layout
    num_steps: int
    num_layers: int
    token_bytes: int
    pattern: native.BlockPattern | None


@lru_cache
def _measure_overlap(pool: Layout, target: Layout) -> tuple[int, int, int, native.BlockPattern | None]:
    """Return the dimensions of the KV to checksum in a transfer between the layouts ``pool`` and ``target``.

    They are: the number of hashing steps (one per layer, or 1 if layers cannot be hashed separately), the number of layers that
    both layouts hold, the bytes per token, and the byte ranges to hash within a block (None if they differ between blocks).
    """
    (layers, heads), cell_bytes, _ = find_overlap(pool, target)
    is_regular = layers and heads and pool.block_tokens == target.block_tokens and not (pool.windows or pool.layer_dims)
    pattern = _build_pattern(pool, target) if is_regular else None
    return count_ordered_layers(pool, target) or 1, len(layers), len(layers) * cell_bytes, pattern


def _build_pattern(pool: Layout, target: Layout) -> native.BlockPattern:
    (offsets, lengths, _), stride = plan_first_block(pool, target)
    return native.BlockPattern(offsets.view(np.uint64), lengths.view(np.uint64), stride)


def _narrow(grant: Grant, first_token: int, end_token: int) -> Grant:
    return Grant(grant.grant, grant.epoch, grant.request, grant.blocks, end_token, first_token, grant.checksum_every)


def begin_checksums(checks: Checks | None, pool: Layout, blocks: Blocks, target: Layout, grant: Grant) -> RunningChecksums | None:
    """Return an object that hashes a hand-off's pages as they become ready, or None if they must be hashed at the end.

    If every block is verified (``--verify full``), the result is always None. That mode must also catch a page that is
    overwritten after it became ready, which an early hash would miss.
    """
    if not isinstance(checks, Checksummer) or grant.checksum_every <= 1:
        return None
    return RunningChecksums(checks, pool, blocks, target, grant) if checked_blocks(target, grant) else None
