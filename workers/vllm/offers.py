"""Turns vLLM's prefill steps into offers of the hand-off engine, and reports when their blocks can be freed."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import chain

from msgspec import Struct, field

from kvferry.common import logs
from kvferry.control import Piece
from kvferry.errors import DeadlineExceededError, KvferryError
from kvferry.keys import Namespace
from kvferry.transfer.exchange.driver import name_shard
from kvferry.transfer.exchange.messages import MAX_NAME, Offer, Pages, PageState
from kvferry.transfer.exchange.reading import make_refusal
from kvferry.types import RequestId
from kvferry.workers.device.base import Event
from kvferry.workers.handoff.engine import HandoffEngine
from kvferry.workers.handoff.memory import Cargo, Copies
from kvferry.workers.handoff.sender import Outgoing, new_key
from kvferry.workers.vllm.checksums import ChecksumOffer
from kvferry.workers.vllm.device_cache import DeviceCache
from kvferry.workers.vllm.metadata import Chunk, Prompt, StepPlan
from kvferry.workers.vllm.packing.pieces import BlockTable
from kvferry.workers.vllm.topology import Shards

__all__ = ["Offers"]

log = logging.getLogger(__name__)

_NOT_STAGED = 'the prefill instance needs "reshard": true, because its cache is not staged'
_MAX_UNREAD = 256


class _Prefill(Struct, eq=False):
    """One attempt to compute a prompt, with an offer per head shard."""

    prompt: Prompt
    offers: list[Outgoing] = field(default_factory=list)
    is_abandoned: bool = False
    num_open: int = 0
    checksums: ChecksumOffer | None = None

    def done(self) -> bool:
        """Return whether nothing reads its blocks any more."""
        return not self.num_open


class Offers:
    """The prompts that one rank offers. Engine thread only. ``cache`` is None if the KV cache is in the arena."""

    def __init__(self, engine: HandoffEngine, cache: DeviceCache | None, shards: Shards, keep_seconds: float, rank: int) -> None:
        self._defers_offers = cache is not None and rank > 0  # The router waits only for the offer of rank 0.
        self._offers_checksums = rank == 0
        self.sends_tokens = False  # whether the hand-offs of whole prompts wait for :meth:`list_token_senders`
        self._engine = engine
        self._sender = engine.sender
        self._cache = cache
        self._shards = shards
        self._keep_seconds = keep_seconds
        self._prefills: dict[RequestId, _Prefill] = {}
        self._completed: set[RequestId] = set()  # requests whose last step has started, so that vLLM will keep their blocks
        self._finished: set[RequestId] = set()  # those that vLLM has finished
        self._ending: list[_Prefill] = []  # the prefills that this step completes
        self._chunks: Sequence[Chunk] = ()
        self._unread: deque[RequestId] = deque(maxlen=_MAX_UNREAD)  # the names of the latest offers that have failed

    @property
    def num_kept(self) -> int:
        """The number of finished requests that still offer their KV."""
        return len(self._finished)

    def list_unread(self) -> set[RequestId]:
        """Return the names of the offers for which a reader may still ask. Any thread may call this."""
        return {*self._unread, *(prefill.prompt.name for prefill in list(self._prefills.values()))}

    def begin(self, plan: StepPlan) -> None:
        """Offer the prompts that this step starts, and withdraw those that are no longer needed."""
        self._chunks, self._ending = plan.chunks, []
        if plan.prompts or plan.started or plan.unwanted or plan.abandoned or plan.checksums:
            self._engine.run(self._begin, plan)
        for chunk in plan.chunks:
            if chunk.offer_hold and self._cache is not None:
                self._cache.hold_until(chunk.offer_hold, [self._prefills[chunk.request]])

    def list_token_senders(self) -> dict[str, Callable[[bytes], None]]:
        """Return a thread-safe function for each prompt that this step completes, which sets the metadata of its hand-off."""
        senders: dict[str, Callable[[bytes], None]] = {}
        for prefill in self._ending:
            if prefill.offers[0].terms.awaits_metadata:
                senders[prefill.prompt.request] = partial(self._engine.run, self._send_metadata, prefill.offers[0])
        return senders

    def layer_written(self) -> None:
        for prefill in self._ending:
            for out in prefill.offers:
                self._engine.run(self._sender.report_layer, out)

    def end(self) -> Copies:
        """Report that the step's kernels are queued. Return the copies that go on reading the blocks of its chunks."""
        chunks, ending, self._chunks, self._ending = self._chunks, self._ending, (), []
        copies: Copies = []
        if chunks or ending:
            after: Event | None = self._cache.copier.device.record_event() if self._cache is not None else None
            self._engine.run(self._end, chunks, ending, after, copies)
        return copies

    def withdraw_all(self) -> None:
        for prefill in self._prefills.values():
            self._unread.append(prefill.prompt.name)
            self._engine.run(self._withdraw, prefill)

    def take_sent(self, finished: Collection[str]) -> set[RequestId]:
        """Return and clear the finished requests whose blocks no peer reads. ``finished`` lists the newly finished ones."""
        for request in map(RequestId, finished):
            if request in self._completed:
                self._finished.add(request)
            elif request in self._prefills:
                self._engine.run(self._withdraw, self._prefills.pop(request))
        if not self._finished:
            return set()
        sent = {request for request in self._finished if not self._prefills[request].num_open}
        for request in sent:
            del self._prefills[request]
        self._finished -= sent
        self._completed -= sent
        return sent

    # --- steps of the hand-off engine ---------------------------------------------------------------------------------

    def _begin(self, plan: StepPlan) -> None:
        # A decode instance that kept its blocks for a preempted prefill could block the hand-offs that let it resume.
        for request in plan.abandoned:
            self._withdraw(self._prefills.get(request), may_return=True)
            self._completed.discard(request)  # vLLM has freed its blocks, and would fail on a report of them.
        for request in plan.unwanted:
            self._withdraw(self._prefills.get(request))
        for request, checksums in plan.checksums:
            if (finished := self._prefills.get(request)) is not None and finished.checksums is not None:
                finished.checksums.publish(checksums)
        for prompt in plan.started:
            self._offer(prompt)
        for prompt in plan.prompts:
            self._ending.append(prefill := self._offer(prompt))
            self._completed.add(prompt.request)
            for shard, out in enumerate(prefill.offers if self._cache is None else ()):
                self._sender.compute(out, self._shards.blocks(tuple(chain(*prompt.blocks)), shard))
        if self._defers_offers:
            self._engine.defer_offers()

    def _end(self, chunks: Sequence[Chunk], ending: Sequence[_Prefill], after: Event | None, copies: Copies) -> None:
        for chunk in chunks:
            if (prefill := self._prefills.get(chunk.request)) is not None:
                first = sum(prefill.prompt.lengths) - len(chunk.blocks) if chunk.first is None else chunk.first
                for shard, out in enumerate(prefill.offers):
                    self._sender.prefetch(out, first, self._shards.blocks(chunk.blocks, shard), after, copies)
        for prefill in ending:
            for shard, out in enumerate(prefill.offers):
                self._sender.hold(out, 0, self._shards.blocks(tuple(chain(*prefill.prompt.blocks)), shard), after)

    def _offer(self, prompt: Prompt) -> _Prefill:
        """Return the prefill that continues with ``prompt``, after offering it if it is new."""
        prefill = self._prefills.get(prompt.request)
        if prefill is not None and not (prefill.prompt.blocks or prefill.is_abandoned):
            if (prefill.prompt.digest, prefill.prompt.lengths) != (prompt.digest, prompt.lengths):
                error = make_refusal(prompt.name, "the prefill instance's weights changed during the prefill")
                for out in prefill.offers:
                    self._sender.withdraw(out, error)
            prefill.prompt = prompt
            return prefill
        self._withdraw(prefill, may_return=True)  # It was preempted after its last step had started.
        is_repeat = prefill is not None
        cache, shards = self._cache, self._shards
        prefill = self._prefills[prompt.request] = _Prefill(prompt, num_open=shards.own)
        if prompt.has_checksums and self._offers_checksums:
            prefill.checksums = ChecksumOffer(self._engine, prompt, shards.own)
        for shard in range(shards.own):
            terms = Offer(
                new_key(),
                name_shard(prompt.name, shard, shards.own),
                prompt.lengths,
                prompt.digest,
                part=shards.first + shard,
                has_all_tokens=prompt.has_all_tokens,
                namespace=Namespace(prompt.namespace[:MAX_NAME]),
                num_tokens=prompt.num_tokens,
                split_tokens=prompt.tokens,
                keep_seconds=self._keep_seconds,
                is_repeat=is_repeat,
                needs_pieces=cache is not None and cache.is_packed,
                packing_obstacle=_NOT_STAGED if cache is None else cache.packing_obstacle,
                detail="" if cache is None else cache.detail,
                awaits_metadata=self.sends_tokens and not shard and not prompt.tokens,
            )
            prefill.offers.append(Outgoing(terms, partial(self._end_offer, prefill), partial(self._pack, prefill)))
        for out in prefill.offers:
            self._sender.offer(out)
        return prefill

    def _send_metadata(self, out: Outgoing, metadata: bytes) -> None:
        if not out.is_closed:
            self._engine.post(Pages(out.terms.key, 0, 0, PageState.ON_DEMAND, metadata=metadata))

    def _withdraw(self, prefill: _Prefill | None, *, may_return: bool = False) -> None:
        if prefill is not None:
            prefill.is_abandoned |= may_return
            for out in prefill.offers:
                self._sender.withdraw(out, may_return=may_return)
            if prefill.checksums is not None:
                prefill.checksums.withdraw()

    def _pack(self, prefill: _Prefill, pieces: Sequence[Piece], first_slot: int) -> Cargo:
        assert self._cache is not None  # noqa: S101 - other offers have a packing obstacle
        tables = [*map(BlockTable, prefill.prompt.blocks, prefill.prompt.ends)]
        return partial(self._cache.get_packer().pack(pieces, tables).build_copies, first=first_slot)

    def _end_offer(self, prefill: _Prefill, _: object, error: KvferryError | None) -> None:
        prefill.num_open -= 1
        if prefill.checksums is not None and not prefill.num_open:
            prefill.checksums.withdraw_after(0 if error else self._keep_seconds)
        if error is not None:
            self._unread.append(prefill.prompt.name)
        if not prefill.num_open and isinstance(error, DeadlineExceededError):
            fields = logs.shown(request=prefill.prompt.request, seconds=self._keep_seconds, why=error)
            log.warning("releasing KV that no decode instance requested in time: %s", fields)
