"""Offers the KV that vLLM's prefill steps compute to decode instances, and reports when its blocks can be freed."""

from __future__ import annotations

import logging
import re
from collections import deque
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import wait
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, chain, pairwise

from kvferry.common import logs
from kvferry.control import Piece
from kvferry.errors import DeadlineExceededError, KvferryError
from kvferry.keys import Namespace
from kvferry.transfer.exchange.messages import MAX_NAME, Offer, Pages, PageState
from kvferry.transfer.exchange.reading import make_refusal
from kvferry.types import BlockId, RequestId
from kvferry.workers.device.base import DeviceEvent
from kvferry.workers.handoff.engine import HandoffEngine
from kvferry.workers.handoff.memory import Copies, Payload
from kvferry.workers.handoff.sender import Outgoing, new_key
from kvferry.workers.vllm.cache.pieces import BlockTable
from kvferry.workers.vllm.handoff.checksums import ChecksumOffer
from kvferry.workers.vllm.handoff.device_cache import DeviceCache
from kvferry.workers.vllm.metadata import Chunk, Prefix, Prompt, StepPlan, Writer

log = logging.getLogger(__name__)

_NOT_STAGED = 'the prefill instance needs "reshard": true, because its cache is not staged'
_MAX_UNREAD = 256
_ZEROS = re.compile(b"\0+")


@dataclass(slots=True, eq=False)
class _Prefill:
    """One attempt to prefill a prompt on this rank."""

    prompt: Prompt
    promised: bytearray  # One flag per block, set if the block was made available to decode ranks before the prefill's last step.
    out: Outgoing = field(init=False)
    # The block IDs of each prompt chunk that decode ranks may read while the prefill still runs. The key is the index of the
    # chunk's first block among the prompt's blocks.
    chunks: dict[int, Sequence[BlockId]] = field(default_factory=dict)
    is_abandoned: bool = False
    is_withdrawn: bool = False
    is_open: bool = True
    checksums: ChecksumOffer | None = None

    def done(self) -> bool:
        """Return whether nothing reads the prefill's blocks any more."""
        return not self.is_open

    def list_unpromised(self, first: int = 0) -> list[tuple[int, int]]:
        """Return the [start, end) ranges of the prompt's blocks, from index ``first``, that decode ranks may not yet read."""
        return [run.span() for run in _ZEROS.finditer(self.promised, first)]

    def list_tables(self) -> Sequence[Sequence[BlockId]]:
        """Return the IDs of the blocks to hand off in each KV cache group.

        Before the prefill's last step, block ID 0 stands in for the blocks that decode ranks may not read yet.
        """
        if self.prompt.blocks:
            return self.prompt.blocks
        offered = [BlockId(0)] * len(self.promised)
        for first, blocks in self.chunks.items():
            offered[first : first + len(blocks)] = blocks
        return [offered[first:end] for first, end in pairwise(accumulate(self.prompt.lengths, initial=0))]


class Offers:
    """Tracks the prompts whose KV one prefill rank offers to decode instances.

    Only the engine thread may use it. ``cache`` is None if the KV cache is in the sidecar's shared memory.
    """

    def __init__(self, engine: HandoffEngine, cache: DeviceCache | None, keep_seconds: float, rank: int) -> None:
        # Each rank tells its sidecar when it starts a prefill, so that decode ranks can request the KV. Rank 0's message is
        # urgent, because the router waits for it to learn that the prefill has started. The other ranks send theirs together with
        # their next message, which saves the sidecar a wake-up.
        self._defers_offers = cache is not None and rank > 0
        self._offers_checksums = rank == 0
        # If set, the hand-off of a whole prompt stays open until the prompt's first sampled token has been sent too.
        self.sends_tokens = False
        # Whether chunks are copied to staging memory before a decode rank requests them.
        self.prefetches = True
        # Called on any thread when a hand-off ends that this rank has not withdrawn.
        self.on_end: Callable[[RequestId, KvferryError | None], None] | None = None
        self._engine = engine
        self._sender = engine.sender
        self._cache = cache
        self._keep_seconds = keep_seconds
        self._prefills: dict[RequestId, _Prefill] = {}
        # The requests whose last prefill step has started. vLLM will not free their blocks until the connector reports that it
        # has finished sending their KV.
        self._completed: set[RequestId] = set()
        # The requests that vLLM has finished, but whose KV decode instances can still fetch.
        self._finished: set[RequestId] = set()
        self._ending: list[_Prefill] = []  # The prefills whose last prompt tokens the current step computes.
        self._chunks: Sequence[Chunk] = ()
        # Cached prefixes of new requests that decode ranks may read only after the current step. vLLM counts them as prefix cache
        # hits, but the step may still be writing their blocks, for example for another request.
        self._prefixes: Sequence[Prefix] = ()
        # The prefills whose hand-offs have not ended, so that transfers may still read their blocks.
        self._open: dict[_Prefill, None] = {}
        # The transfer IDs of recently failed hand-offs. After the rank reconnects to its sidecar, it cancels these hand-offs
        # there, because decode ranks may still be waiting for their KV.
        self._unread: deque[RequestId] = deque(maxlen=_MAX_UNREAD)

    @property
    def num_kept(self) -> int:
        """The number of finished requests that still offer their KV."""
        return len(self._finished)

    def list_unread(self) -> set[RequestId]:
        """Return the transfer IDs that a decode instance may still request. Any thread may call this."""
        return {*self._unread, *(prefill.prompt.name for prefill in list(self._prefills.values()))}

    def begin(self, plan: StepPlan) -> None:
        """Offer decode instances the prompts that this step starts, and withdraw those that were aborted or preempted.

        The blocks that a prompt has found in the prefix cache can be sent without waiting for this step, unless it writes them.
        """
        self._chunks = plan.chunks
        self._ending = []
        self._prefixes = [prefix for prefix in plan.prefixes if prefix.writer is Writer.CURRENT]
        if plan.prompts or plan.started or plan.unwanted or plan.abandoned or plan.checksums:
            self._engine.run(self._begin, plan, self._record_event() if plan.prefixes else None)
        for chunk in plan.chunks:
            if chunk.offer_hold and self._cache is not None:
                self._cache.hold_until(chunk.offer_hold, [self._prefills[chunk.request]])

    def list_token_senders(self) -> dict[str, Callable[[bytes], None]]:
        """Return, for each request whose prefill this step completes, a thread-safe function that sends its first token."""
        senders: dict[str, Callable[[bytes], None]] = {}
        for prefill in self._ending:
            if prefill.out.terms.awaits_metadata:
                senders[prefill.prompt.request] = partial(self._engine.run, self._send_metadata, prefill.out)
        return senders

    def layer_written(self) -> None:
        for prefill in self._ending:
            if not prefill.prompt.is_sequential:
                self._engine.run(self._sender.report_layer, prefill.out)

    def end(self) -> Copies:
        """Tell the outgoing hand-offs that all GPU kernels of this engine step have been launched.

        Return the device-to-host copies that are still reading the step's KV blocks.
        """
        chunks = self._chunks
        ending = self._ending
        self._chunks = ()
        self._ending = []
        copies: Copies = []
        if chunks or ending or self._prefixes:
            self._engine.run(self._end, self._prefixes, chunks, ending, self._record_event(), copies)
            self._prefixes = ()
        return copies

    def abandon_unfinished(self) -> None:
        """Withdraw the hand-offs of unfinished prefills and wait for their copies, before vLLM frees the KV cache's memory.

        vLLM has already preempted those prefills, but a paused engine runs no step that would tell this rank so.
        """
        copies: Copies = []
        self._engine.run(self._abandon_unfinished, copies)
        wait([copy for copy in copies if not copy.done()])

    def withdraw(self, request: RequestId) -> None:
        """Stop offering a request's KV, unless its hand-off has ended."""
        prefill = self._prefills.get(request)
        if prefill is not None and prefill.is_open:
            self._engine.run(self._withdraw, prefill)

    def withdraw_all(self) -> None:
        for prefill in self._prefills.values():
            self._unread.append(prefill.prompt.name)
            self._engine.run(self._withdraw, prefill)

    def take_sent(self, finished: Collection[str]) -> set[RequestId]:
        """Return the finished requests whose KV blocks can be freed, because no decode instance is still to read them.

        Each request is returned once. ``finished`` has the IDs of the requests that vLLM has finished since the last call.
        """
        for request in map(RequestId, finished):
            if request in self._completed:
                self._finished.add(request)
            elif request in self._prefills:
                self._engine.run(self._withdraw, self._prefills.pop(request))
        if not self._finished:
            return set()
        sent = {request for request in self._finished if not self._prefills[request].is_open}
        for request in sent:
            del self._prefills[request]
        self._finished -= sent
        self._completed -= sent
        return sent

    def _record_event(self) -> DeviceEvent | None:
        return self._cache.copier.device.record_event() if self._cache is not None else None

    # --- callbacks that the hand-off engine runs ----------------------------------------------------------------------

    def _begin(self, plan: StepPlan, queued: DeviceEvent | None) -> None:
        # Fail the hand-offs of preempted prefills, so that their decode instances stop waiting. Waiting could deadlock: the
        # blocks reserved for this prompt may leave a decode instance no room to fetch other finished prompts, whose KV then stays
        # here and leaves no room to resume the preempted prefill.
        for request in plan.abandoned:
            self._withdraw(self._prefills.get(request), may_return=True)
            # Never report an aborted or preempted prefill to vLLM as finished sending. vLLM has already freed its blocks, and
            # would fail on that report.
            self._completed.discard(request)
        for request in plan.unwanted:
            self._withdraw(self._prefills.get(request))
        for request, checksums in plan.checksums:
            if (finished := self._prefills.get(request)) is not None and finished.checksums is not None:
                finished.checksums.publish(checksums)
        for prompt in plan.started:
            self._offer(prompt)
        for prompt in plan.prompts:
            self._ending.append(self._offer(prompt))
            self._completed.add(prompt.request)
        step_start = self._cache.step_start if self._cache is not None else None
        for prefix in plan.prefixes:
            if prefix.writer is Writer.EARLIER and step_start is not None:
                self._promise(prefix.chunk, step_start)
            elif prefix.writer is not Writer.CURRENT:
                self._promise(prefix.chunk, queued)
        # No decode rank can request a sequential prompt during this step, so its offer waits for its finished blocks.
        concurrent = [prefill for prefill in self._ending if not prefill.prompt.is_sequential]
        if self._cache is None:
            for prefill in concurrent:
                self._sender.compute(prefill.out, tuple(chain(*prefill.prompt.blocks)))
        if self._defers_offers or not (concurrent or plan.started):
            self._engine.defer_offers()

    def _end(
        self,
        prefixes: Sequence[Prefix],
        chunks: Sequence[Chunk],
        ending: Sequence[_Prefill],
        after: DeviceEvent | None,
        copies: Copies,
    ) -> None:
        for prefix in prefixes:
            self._promise(prefix.chunk, after)
        for chunk in chunks:
            if (prefill := self._prefills.get(chunk.request)) is not None:
                if self.prefetches:
                    self._prefetch(prefill, chunk, after, copies)
                if prefill not in ending:
                    self._promise(chunk, after)
        for prefill in ending:
            self._promise_rest(prefill, after)

    def _prefetch(self, prefill: _Prefill, chunk: Chunk, after: DeviceEvent | None, copies: Copies) -> None:
        """Start copying a chunk's new blocks from the device to staging memory, before a decode instance requests them."""
        offset = len(prefill.promised) - len(chunk.blocks) if chunk.first is None else chunk.first
        for first, end in prefill.list_unpromised(offset):
            blocks = chunk.blocks[first - offset : end - offset]
            if blocks:
                self._sender.prefetch(prefill.out, first, blocks, after, copies)

    def _promise(self, chunk: Chunk, after: DeviceEvent | None) -> None:
        """Let decode ranks read a chunk of an unfinished prompt's blocks once the device event ``after`` has completed."""
        prefill = self._prefills.get(chunk.request)
        if prefill is None or chunk.first is None:
            return
        prefill.promised[chunk.first : chunk.first + len(chunk.blocks)] = b"\1" * len(chunk.blocks)
        prefill.chunks[chunk.first] = chunk.blocks
        if self._cache is None:
            # The sidecar reads this KV cache directly from shared memory. Despite its name, `prefetch` then copies nothing, and
            # only tells the sidecar that the blocks are ready to send.
            self._sender.prefetch(prefill.out, chunk.first, chunk.blocks, after, [])
        else:
            self._sender.hold(prefill.out, chunk.first, chunk.blocks, after, is_deferred=True, end_token=chunk.end_token)

    def _promise_rest(self, prefill: _Prefill, after: DeviceEvent | None) -> None:
        """In a prompt's last prefill step, make the blocks that were not yet announced available to decode ranks."""
        offered: tuple[BlockId, ...] = tuple(chain(*prefill.prompt.blocks))
        has_earlier = 1 in prefill.promised
        runs = prefill.list_unpromised() or [(0, 0)]
        # Without staging, the sidecar reads the KV cache directly. At the start of the step it was told to expect all the
        # prompt's remaining blocks as one range, so they must also be reported ready as one range.
        if self._cache is None:
            runs = [(runs[0][0], len(offered))]
        # In a chunked prefill, tell the sidecar about the last chunk only once it is computed. The sidecar could otherwise batch
        # it with earlier chunks into one GPU-to-host copy, which would delay those until this step ends. The exception is a
        # decode rank with a different KV sharding (needs_pieces). It requests each chunk separately, and early notice lets it
        # plan the transfer during the step.
        is_deferred = has_earlier and not prefill.out.terms.needs_pieces
        for first, end in runs:
            self._sender.hold(prefill.out, first, tuple(offered[first:end]), after, is_deferred=is_deferred)

    def _abandon_unfinished(self, copies: Copies) -> None:
        for prefill in [prefill for prefill in self._open if not prefill.prompt.blocks]:
            self._withdraw(prefill, may_return=True)
            copies += prefill.out.list_downloads()

    def _offer(self, prompt: Prompt) -> _Prefill:
        """Return the hand-off state of ``prompt``'s running prefill.

        For a prefill that is new or restarts after a preemption, create that state and let decode instances request its KV.
        """
        prefill = self._prefills.get(prompt.request)
        if prefill is not None and not (prefill.prompt.blocks or prefill.is_abandoned):
            if (prefill.prompt.digest, prefill.prompt.lengths) != (prompt.digest, prompt.lengths):
                error = make_refusal(prompt.name, "the prefill instance's weights changed during the prefill")
                self._sender.withdraw(prefill.out, error)
            prefill.prompt = prompt
            return prefill
        # If vLLM has preempted and restarted this prefill, withdraw the earlier attempt's hand-off, whose blocks vLLM has freed.
        # It can still be open here only if the preemption came after that attempt's last step had started.
        self._withdraw(prefill, may_return=True)
        is_repeat = prefill is not None
        cache = self._cache
        terms = Offer(
            new_key(),
            prompt.name,
            prompt.lengths,
            prompt.digest,
            has_all_tokens=prompt.has_all_tokens,
            namespace=Namespace(prompt.namespace[:MAX_NAME]),
            num_tokens=prompt.num_tokens,
            keep_seconds=self._keep_seconds,
            is_repeat=is_repeat,
            needs_pieces=cache is not None and cache.is_packed,
            packing_obstacle=_NOT_STAGED if cache is None else cache.packing_obstacle,
            detail="" if cache is None else cache.detail,
            awaits_metadata=self.sends_tokens,
        )
        prefill = self._prefills[prompt.request] = _Prefill(prompt, bytearray(sum(prompt.lengths)))
        prefill.out = Outgoing(terms, partial(self._end_offer, prefill), partial(self._pack, prefill))
        self._open[prefill] = None
        if prompt.has_checksums and self._offers_checksums:
            prefill.checksums = ChecksumOffer(self._engine, prompt)
        self._sender.offer(prefill.out)
        return prefill

    def _send_metadata(self, out: Outgoing, metadata: bytes) -> None:
        if not out.is_closed:
            self._engine.post(Pages(out.terms.key, 0, 0, PageState.ON_DEMAND, metadata=metadata))

    def _withdraw(self, prefill: _Prefill | None, *, may_return: bool = False) -> None:
        if prefill is not None:
            prefill.is_abandoned |= may_return
            prefill.is_withdrawn = True
            self._sender.withdraw(prefill.out, may_return=may_return)
            if prefill.checksums is not None:
                prefill.checksums.withdraw()

    def _pack(self, prefill: _Prefill, pieces: Sequence[Piece], first_slot: int) -> Payload:
        # self._cache is None only on a rank without staging buffers, and such a rank accepts no requests for resharded KV.
        assert self._cache is not None  # noqa: S101
        tables = [*map(BlockTable, prefill.list_tables(), prefill.prompt.ends)]
        return partial(self._cache.get_packer().pack(pieces, tables).build_copies, first=first_slot)

    def _end_offer(self, prefill: _Prefill, _: object, error: KvferryError | None) -> None:
        prefill.is_open = False
        del self._open[prefill]
        if self.on_end is not None and not prefill.is_withdrawn:
            self.on_end(prefill.prompt.request, error)
        if prefill.checksums is not None:
            prefill.checksums.withdraw_after(0 if error else self._keep_seconds)
        if error is not None:
            self._unread.append(prefill.prompt.name)
        if isinstance(error, DeadlineExceededError):
            fields = logs.shown(request=prefill.prompt.request, seconds=self._keep_seconds, why=error)
            log.warning("releasing KV that no decode instance requested in time: %s", fields)
