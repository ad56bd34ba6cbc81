"""Runs a model with continuous batching over a paged KV cache.

One thread calls :meth:`Engine.run`. Other threads post commands to an inbox that is processed before each step. Block allocations
that wait for a disk or peer also complete through the inbox, so they do not stall other sequences. Scheduling policy is in
``scheduler`` and per-request state in ``sequence``.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter, abc, deque
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import Future
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Protocol

import torch

from kvferry.clock import Clock, SystemClock
from kvferry.common.protocol.generation import WorkerLoad
from kvferry.common.supervisor import essential
from kvferry.control import Acquired, DecodeWork, PrefillWork
from kvferry.errors import (
    ConfigError,
    InternalError,
    InvalidRequestError,
    KvferryError,
    OutOfBlocksError,
    PeerUnavailableError,
    Stage,
    Where,
)
from kvferry.handoff import PagesReady
from kvferry.keys import BlockKey, Fingerprint, Namespace, block_keys
from kvferry.types import BlockId, OwnerId, decode_owner, prefill_owner
from kvferry.workers.reference.paged_attention import PagedStep, Rows, check_supported
from kvferry.workers.reference.sampler import sample
from kvferry.workers.reference.scheduler import Slice, has_room, next_to_ask, plan_step, victim
from kvferry.workers.reference.sequence import Listener, Sequence, State

if TYPE_CHECKING:
    from kvferry.workers.reference.kv_cache import KvCache
    from kvferry.workers.reference.loader import LoadedModel

log = logging.getLogger(__name__)

# With a limit of 1, one slow disk or peer read would delay every later prompt. A high limit would tie up blocks in sequences that
# the batch has no room for yet.
_MAX_PENDING_ALLOCATIONS = 4


class BlockSource(Protocol):
    """Allocates and releases blocks in a daemon's pool. Every method may raise PeerUnavailableError."""

    def acquire(
        self, owner: OwnerId, namespace: Namespace, keys: abc.Sequence[BlockKey], blocks: int, *, skip_peer_fetch: bool = False
    ) -> Future[Acquired]:
        """Allocate ``blocks`` blocks in total, reusing the longest cached prefix of ``keys``, which belong to ``namespace``.

        The future is already complete unless cached blocks must be fetched from another tier or peer. It may fail with
        OutOfBlocksError or PeerUnavailableError. ``skip_peer_fetch`` limits reuse to this host, and is passed only if set.
        """

    def extend(self, owner: OwnerId, blocks: int) -> tuple[BlockId, ...]:
        """Allocate ``blocks`` more blocks for ``owner``. Raises OutOfBlocksError if the pool is full."""

    def seal(self, owner: OwnerId, blocks: abc.Sequence[BlockId], keys: abc.Sequence[BlockKey]) -> None:
        """Publish fully written blocks to the prefix cache under ``keys``. Idempotent."""

    def release(self, owner: OwnerId) -> None:
        """Release all blocks that ``owner`` holds, if any."""


@dataclass(frozen=True, slots=True)
class EngineLimits:
    """Batching and length limits of an engine.

    Attributes:
        chunk_tokens: Maximum tokens per step.
        max_sequences: Maximum sequences per step.
        context: Maximum tokens per sequence, including the completion.
        retry_seconds: Delay before retrying an allocation that found the pool full.
    """

    chunk_tokens: int
    max_sequences: int
    context: int
    retry_seconds: float = 0.05

    def __post_init__(self) -> None:
        for name in ("chunk_tokens", "max_sequences"):
            if getattr(self, name) < 1:
                raise ConfigError(f"{name} must be at least 1, got {getattr(self, name)}")


class _AbandonedStepError(Exception):
    """Aborts a forward pass whose sequences have all been cancelled. The step has not sealed any block yet."""


class Engine:
    """Batches and runs prefill and decode sequences. Raises ModelFilesError if paged attention does not support the model."""

    def __init__(
        self,
        model: LoadedModel,
        cache: KvCache,
        blocks: BlockSource,
        limits: EngineLimits,
        fingerprint: Fingerprint,
        clock: Clock | None = None,
    ) -> None:
        check_supported(model)
        self._model = model
        self._cache = cache
        self._blocks = blocks
        self._limits = limits
        self.fingerprint = fingerprint
        self._clock = clock or SystemClock()
        self._sequences: dict[OwnerId, Sequence] = {}  # in order of arrival
        self._allocating: set[OwnerId] = set()  # owners with an allocation in flight, even if their sequence has ended
        self._retry_at = float("-inf")  # earliest time of the next allocation attempt
        self._changed = threading.Condition()  # guards the attributes below
        self._inbox: deque[Callable[[], None]] = deque()
        self._cancelled: set[OwnerId] = set()  # owners whose cancel command is still in the inbox
        self._num_arriving = 0
        self._load = WorkerLoad(0, 0)

    # --- from any thread ----------------------------------------------------------------------------------------------

    def prefill(self, work: PrefillWork, listener: Listener) -> None:
        """Queue a prompt to be prefilled and have its first token sampled.

        The blocks stay held under ``prefill_owner(request)`` after the token, until :meth:`cancel`.
        """
        tokens = list(work.token_ids)
        owner = prefill_owner(work.request)
        sequence = Sequence(owner, Stage.PREFILL, work.namespace, tokens, len(tokens), work.sampling, listener)
        sequence.skip_peer_fetch = work.skip_peer_fetch
        self._submit(sequence, ())

    def decode(self, work: DecodeWork, blocks: Collection[BlockId], listener: Listener) -> None:
        """Queue a sequence that continues generating from ``work.token_ids``.

        ``blocks`` must contain the prompt's KV and be held by ``decode_owner(request)``. The engine releases them when the
        sequence finishes or fails.
        """
        owner = decode_owner(work.request)
        tokens = list(work.token_ids)
        sequence = Sequence(owner, Stage.DECODE, work.namespace, tokens, work.prompt_tokens, work.sampling, listener)
        self._submit(sequence, tuple(blocks))

    def cancel(self, owner: OwnerId, error: KvferryError) -> None:
        """End a sequence and release its blocks. An unfinished sequence's listener receives ``error``.

        Unknown owners are ignored. If every sequence in the current step is cancelled, the step aborts at the next layer: a
        chunk can take several seconds, and cancellation should free blocks within one second.
        """
        with self._changed:
            self._cancelled.add(owner)
        self._post(lambda: self._cancel(owner, error))

    def fail_all(self, error: KvferryError) -> Future[None]:
        """Fail all sequences and close the cache until :meth:`replace`. The future completes once the arena is unused."""
        ended: Future[None] = Future()

        def end() -> None:
            try:
                for sequence in list(self._sequences.values()):
                    self._end(sequence, error)
            finally:
                self._cache.close()
                ended.set_result(None)

        self._post(end)
        return ended

    def replace(self, cache: KvCache, blocks: BlockSource) -> None:
        """Switch to a new pool. Sequences that remain from the old pool fail with PeerUnavailableError."""
        self._post(lambda: self._replace(cache, blocks))

    def load(self) -> WorkerLoad:
        """Return the number of running sequences and the number that are waiting for blocks or for the next step."""
        with self._changed:
            return WorkerLoad(self._load.running, self._load.waiting + self._num_arriving)

    def wake(self) -> None:
        """Wake :meth:`run` so that it checks its ``stop`` event."""
        with self._changed:
            self._changed.notify_all()

    def _submit(self, sequence: Sequence, held: tuple[BlockId, ...]) -> None:
        with self._changed:
            self._num_arriving += 1
        self._post(lambda: self._accept(sequence, held))

    def _post(self, command: Callable[[], None]) -> None:
        with self._changed:
            self._inbox.append(command)
            self._changed.notify_all()

    # --- the engine's thread ------------------------------------------------------------------------------------------

    @essential("the engine's steps")
    def run(self, stop: threading.Event) -> None:
        """Run steps until ``stop`` is set, sleeping while idle. Call :meth:`wake` after setting ``stop``."""
        while not stop.is_set():
            if not self.step():
                with self._changed:
                    self._changed.wait_for(lambda: bool(self._inbox) or stop.is_set(), self._get_idle_timeout())

    def step(self) -> bool:
        """Process queued commands, then run one batch. Returns False if there was no work."""
        had_commands = self._process_inbox()
        self._admit()
        slices = self._reserve_slots(plan_step(self._sequences.values(), self._limits.chunk_tokens, self._limits.max_sequences))
        if slices:
            self._run_guarded([slice_.sequence for slice_ in slices], lambda: self._compute(slices))
        running = sum(sequence.state is State.RUNNING for sequence in self._sequences.values())
        waiting = sum(sequence.state in (State.WAITING, State.ASKING) for sequence in self._sequences.values())
        with self._changed:
            self._load = WorkerLoad(running, waiting)
        return had_commands or bool(slices)

    def check_invariants(self) -> None:
        """Assert that sequence states and block ownership are consistent. Call this only between steps."""
        size = self._cache.layout.block_tokens
        holders = Counter(block for sequence in self._sequences.values() for block in sequence.blocks)
        for sequence in self._sequences.values():
            sequence.check_invariants(size)
            assert sequence.state is not State.ENDED, "an ended sequence is still tracked"  # noqa: S101
            unfilled = sequence.blocks[sequence.computed // size :]
            assert all(holders[block] == 1 for block in unfilled), "a writable block is shared between sequences"  # noqa: S101

    def _get_idle_timeout(self) -> float | None:
        """Return the seconds until the next allocation retry, or None if no sequence is ready to allocate."""
        return max(0.0, self._retry_at - self._clock.now()) if self._find_next_to_admit() is not None else None

    def _process_inbox(self) -> bool:
        with self._changed:
            commands = self._inbox
            self._inbox = deque()
        for command in commands:
            self._run_guarded([], command)
        return bool(commands)

    def _accept(self, sequence: Sequence, held: tuple[BlockId, ...]) -> None:
        with self._changed:
            self._num_arriving -= 1
        if sequence.owner in self._sequences or sequence.owner in self._allocating:
            _report_error(sequence, InvalidRequestError(f"{sequence.owner} is already in progress", field="request"))
            return
        self._sequences[sequence.owner] = sequence
        if sequence.stage is Stage.DECODE:
            sequence.place(held, computed=sequence.prompt_tokens, sealed=0)
        refusal = sequence.refusal(self._cache.layout, self._model.vocab_size, self._limits.context)
        if refusal is not None:
            self._end(sequence, refusal)

    # --- blocks -------------------------------------------------------------------------------------------------------

    def _admit(self) -> None:
        """Allocate blocks for waiting sequences in arrival order, while the next batch has room."""
        if self._clock.now() < self._retry_at:
            return
        while (sequence := self._find_next_to_admit()) is not None:
            self._run_guarded([sequence], lambda sequence=sequence: self._allocate(sequence))  # type: ignore[misc]
            if sequence.state is State.WAITING:
                return

    def _find_next_to_admit(self) -> Sequence | None:
        sequences = self._sequences.values()
        limits = self._limits
        can_allocate = len(self._allocating) < _MAX_PENDING_ALLOCATIONS
        return next_to_ask(sequences) if can_allocate and has_room(sequences, limits.chunk_tokens, limits.max_sequences) else None

    def _allocate(self, sequence: Sequence) -> None:
        layout = self._cache.layout
        needed = layout.blocks_for(len(sequence.token_ids))
        if needed > layout.blocks:
            raise OutOfBlocksError(f"the sequence needs {needed} blocks, but the pool has only {layout.blocks}")
        # The last token is always computed: its logits give the next one.
        reusable = (len(sequence.token_ids) - 1) // layout.block_tokens
        sequence.ask()
        blocks = self._blocks
        options = {"skip_peer_fetch": True} if sequence.skip_peer_fetch else {}
        allocation = blocks.acquire(
            sequence.owner, sequence.namespace, self._compute_keys(sequence)[:reusable], needed, **options
        )
        if allocation.done():
            self._place(sequence, allocation)
        else:
            self._allocating.add(sequence.owner)
            allocation.add_done_callback(lambda allocation: self._post(lambda: self._on_allocated(sequence, blocks, allocation)))

    def _on_allocated(self, sequence: Sequence, blocks: BlockSource, allocation: Future[Acquired]) -> None:
        """Handle the result of an allocation that completed asynchronously."""
        if blocks is not self._blocks:
            return  # The pool was replaced, which ended its sequences.
        self._allocating.remove(sequence.owner)
        if sequence.state is State.ASKING:
            self._run_guarded([sequence], lambda: self._place(sequence, allocation))
        else:
            self._release(sequence.owner)  # The allocation may have succeeded after the sequence ended.

    def _place(self, sequence: Sequence, allocation: Future[Acquired]) -> None:
        try:
            acquired = allocation.result()
        except OutOfBlocksError:
            sequence.refuse()
            self._retry_at = self._clock.now() + self._limits.retry_seconds
            return
        layout = self._cache.layout
        cached = acquired.cached_blocks * layout.block_tokens
        sequence.place(acquired.blocks, computed=cached, sealed=acquired.cached_blocks)
        sequence.cached_tokens = cached
        if sequence.stage is Stage.PREFILL:
            sequence.listener.on_blocks(acquired.blocks)
            if cached:
                sequence.listener.on_pages(PagesReady(0, layout.layers, 0, cached))

    def _reserve_slots(self, slices: Iterable[Slice]) -> list[Slice]:
        """Allocate the blocks that each slice will write, preempting if needed. Returns the slices that can still run."""
        for slice_ in slices:
            if slice_.sequence.state is State.RUNNING:
                self._run_guarded([slice_.sequence], lambda slice_=slice_: self._grow(slice_))  # type: ignore[misc]
        return [slice_ for slice_ in slices if slice_.sequence.state is State.RUNNING]

    def _grow(self, slice_: Slice) -> None:
        sequence = slice_.sequence
        while sequence.state is State.RUNNING:
            needed = self._cache.layout.blocks_for(sequence.computed + slice_.tokens)
            missing = needed - len(sequence.blocks)
            if missing <= 0:
                return
            try:
                sequence.blocks += self._blocks.extend(sequence.owner, missing)
            except OutOfBlocksError:
                layout = self._cache.layout
                if needed > layout.blocks:
                    raise InvalidRequestError(
                        f"the completion outgrows the pool of {layout.blocks} blocks of {layout.block_tokens} tokens",
                        where=Where(stage=sequence.stage),
                        hint="Lower max_tokens, or increase the sidecar's --pool-bytes.",
                        field="max_tokens",
                    ) from None
                preempted = victim(self._sequences.values())
                if preempted is None:
                    raise
                # Preempt even the last running sequence: requests that hold the other blocks through grants may need its blocks.
                log.info("out of blocks: preempting %s, which will be recomputed", preempted.owner)
                preempted.preempt()
                self._release(preempted.owner)

    def _seal(self, sequence: Sequence) -> None:
        """Publish newly filled blocks to the prefix cache. A failure only prevents reuse, so the sequence continues."""
        full = sequence.computed // self._cache.layout.block_tokens
        if full > sequence.sealed:
            new = slice(sequence.sealed, full)
            try:
                self._blocks.seal(sequence.owner, sequence.blocks[new], self._compute_keys(sequence)[new])
            except KvferryError as error:
                log.warning("cannot cache the blocks of %s: %s", sequence.owner, error)
            sequence.sealed = full

    def _compute_keys(self, sequence: Sequence) -> list[BlockKey]:
        return block_keys(sequence.namespace, self.fingerprint, self._cache.layout.block_tokens, sequence.token_ids)

    def _release(self, owner: OwnerId) -> None:
        try:
            self._blocks.release(owner)
        except KvferryError as error:  # Losing the daemon releases the blocks anyway.
            log.warning("cannot release the blocks of %s: %s", owner, error)
        except Exception:
            # Ending a sequence must succeed regardless of what the block source raises.
            log.exception("cannot release the blocks of %s", owner)
        self._retry_at = float("-inf")

    # --- computing ----------------------------------------------------------------------------------------------------

    def _compute(self, slices: list[Slice]) -> None:
        """Run one forward pass, then sample a token for each sequence that has no pending tokens left."""
        with torch.inference_mode():
            logits = self._forward(slices)
            for slice_ in slices:
                slice_.sequence.computed += slice_.tokens
            complete = [slice_.sequence for slice_ in slices if slice_.sequence.pending == 0]
            for row, sequence in enumerate(complete):
                self._run_guarded([sequence], lambda row=row, sequence=sequence: self._emit_token(sequence, logits[row]))  # type: ignore[misc]
        for sequence in [slice_.sequence for slice_ in slices if slice_.sequence.state is not State.ENDED]:
            self._seal(sequence)
            if sequence.finished and sequence.stage is Stage.DECODE:
                self._end(sequence)

    def _forward(self, slices: list[Slice]) -> torch.Tensor:
        """Run the model and return next-token logits ``[sequences, vocab]`` for slices that reach the end of their sequence."""
        ids: list[int] = []
        positions = []
        slots = []
        rows = []
        sampled = []
        for slice_ in slices:
            sequence = slice_.sequence
            first = slice_.sequence.computed
            stop = slice_.sequence.computed + slice_.tokens
            rows.append(Rows(len(ids), len(ids) + slice_.tokens, torch.tensor(sequence.blocks), stop))
            positions.append(torch.arange(first, stop))
            slots.append(self._cache.slots(sequence.blocks, first, slice_.tokens))
            ids += sequence.token_ids[first:stop]
            if slice_.tokens == sequence.pending:
                sampled.append(len(ids) - 1)
        step = PagedStep(self._cache, torch.cat(slots), tuple(rows), lambda layer: self._on_layer_written(slices, layer))
        return step.forward(self._model.model, torch.tensor(ids), torch.cat(positions), torch.tensor(sampled, dtype=torch.int64))

    def _on_layer_written(self, slices: list[Slice], layer: int) -> None:
        with self._changed:
            abandoned = all(slice_.sequence.owner in self._cancelled for slice_ in slices)
        if abandoned:
            raise _AbandonedStepError
        for slice_ in slices:  # ``computed`` has not advanced yet.
            if slice_.sequence.stage is Stage.PREFILL:
                slice_.sequence.listener.on_pages(PagesReady(layer, 1, slice_.sequence.computed, slice_.tokens))

    def _emit_token(self, sequence: Sequence, logits: torch.Tensor) -> None:
        token = sample(logits, sequence.sampling, len(sequence.token_ids))
        finish = sequence.finish_with(token.token_id, self._model.eos_token_ids, self._limits.context)
        sequence.listener.on_token(replace(token, finish=finish), sequence.cached_tokens)
        sequence.take(token.token_id, finish)

    # --- completion and failure ---------------------------------------------------------------------------------------

    def _run_guarded(self, sequences: list[Sequence], act: Callable[[], None]) -> None:
        """Call ``act``. If it raises, fail the unfinished members of ``sequences`` and leave all others running."""
        try:
            act()
        except _AbandonedStepError:
            return  # The cancel commands in the inbox will end these sequences.
        except KvferryError as error:
            log.warning("%s", error)
            failure = error
        except Exception as unexpected:
            # An internal error in one step must not stop the engine thread.
            log.exception("an engine step failed")
            failure = InternalError("an engine step failed", why=repr(unexpected))
        else:
            return
        for sequence in [one for one in sequences if one.state not in (State.ANSWERED, State.ENDED)]:
            self._end(sequence, failure)

    def _cancel(self, owner: OwnerId, error: KvferryError) -> None:
        with self._changed:
            self._cancelled.discard(owner)
        found = self._sequences.get(owner)
        if found is not None:
            self._end(found, error)

    def _end(self, sequence: Sequence, error: KvferryError | None = None, *, has_pool: bool = True) -> None:
        """Remove a sequence and release its blocks. Reports ``error`` unless the listener already has the final token."""
        sequence.end()
        del self._sequences[sequence.owner]
        if has_pool:
            self._release(sequence.owner)
        if error is not None and not sequence.finished:
            _report_error(sequence, error)

    def _replace(self, cache: KvCache, blocks: BlockSource) -> None:
        why = "the worker reattached to its sidecar"
        for sequence in list(self._sequences.values()):
            error = PeerUnavailableError("the KV pool was replaced", where=Where(stage=sequence.stage), why=why)
            self._end(sequence, error, has_pool=False)
        self._cache = cache
        self._blocks = blocks
        self._allocating = set()
        self._retry_at = float("-inf")


def _report_error(sequence: Sequence, error: KvferryError) -> None:
    try:
        sequence.listener.on_error(error)
    except Exception:
        # A faulty listener must not stop the engine thread.
        log.exception("the listener of %s failed", sequence.owner)
