"""Decides once, for all ranks, which blocks each request reads from the store and writes to it. Pure (no I/O).

While a request runs, it leases its stored prefix in each store pool, and room for its other full-attention blocks. A write
becomes visible to lookups (is *sealed*) when every rank has finished it. The leases end only when none of the request's reads or
writes is running. If a read fails, the request is recomputed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate, count, pairwise
from typing import cast

from kvferry.errors import InternalError
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.compat.types import KVCacheBlock
from kvferry.workers.vllm.messages.store import (
    CHAIN,
    HIT_TAIL,
    Answer,
    Copy,
    Discard,
    Expect,
    Find,
    Inputs,
    Order,
    Release,
    Reserve,
    Seal,
    StoreReport,
)
from kvferry.workers.vllm.store.blocks import EngineBlocks, Noted
from kvferry.workers.vllm.store.chains import Chains

Tables = Sequence[Sequence[int]]
"""A request's block IDs in each KV cache group."""


@dataclass(slots=True, eq=False)
class _Prompt:
    """The scheduler's state for reading one prompt's KV from the store and writing it there.

    The engine's ranks may use several of the store's block pools. Each pool makes one allocation for the prompt's full-attention
    blocks, and one for each sliding window or recurrent state.

    Attributes:
        answers: The pools' responses, by allocation number and pool. An allocation is ready once all pools have responded.
        waiting: The engine's KV blocks to write to each allocation once it is ready.
        hit: The length of the stored prefix in multiples of ``Chains.unit_tokens`` tokens, or None during the lookup.
        num_written: The number of full-attention blocks that are stored or being written.
        copies: The reads and writes whose results the scheduler has not processed yet, oldest first.
        is_usable: False once the prompt must not be read or written any more.
    """

    find: Find
    pools: Collection[str]
    answers: dict[int, dict[str, Answer]] = field(default_factory=dict)
    waiting: dict[int, Sequence[Noted]] = field(default_factory=dict)
    hit: int | None = None
    num_written: int = 0
    num_tails: int = 0
    copies: deque[_Running] = field(default_factory=deque)
    is_usable: bool = True
    is_finished: bool = False


@dataclass(slots=True, eq=False)
class _Running:
    """A store read or write in progress.

    A write keeps references on vLLM's ``blocks``. When all ranks have finished it, the message ``seal`` tells the pools to make
    the written blocks visible to lookups.
    """

    prompt: _Prompt
    num_ranks: int  # The number of ranks that have not yet finished their share of this store read or write.
    blocks: Sequence[KVCacheBlock] = ()
    seal: Seal | None = None


class StorePlanner:
    """Plans each prompt's store reads and writes, from :meth:`look_up` to :meth:`finish`, for ``num_ranks`` ranks.

    Attributes:
        pools: The names of the store pools of the engine's ranks. Each pool stores its ranks' share of every block. This is empty
            while the store is unavailable.
    """

    def __init__(self, chains: Chains, blocks: EngineBlocks, num_ranks: int) -> None:
        self.pools: Collection[str] = ()
        self._chains = chains
        self._blocks = blocks
        self._num_ranks = num_ranks
        self._requests: dict[RequestId, _Prompt] = {}
        # The prompts that still have blocks reserved in the store. A prompt stays here after its request has ended, until its
        # writes to the store finish.
        self._prompts: dict[RequestId, _Prompt] = {}
        self._ready: list[tuple[_Prompt, int]] = []
        self._running: dict[int, _Running] = {}
        self._numbers = count(1)
        self._orders: list[Order] = []
        self._reads: list[Copy] = []
        self._writes: list[Copy] = []

    @property
    def is_busy(self) -> bool:
        """Whether unfinished store operations need further engine steps, even if there are no requests."""
        return bool(self._running) or len(self._prompts) > len(self._requests)

    @property
    def awaits_room(self) -> bool:
        """Whether the only store work left is writes that wait for the store pools to allocate room for their blocks."""
        return not (self._ready or self._running) and any(prompt.waiting for prompt in self._prompts.values())

    def look_up(self, find: Find, chain: Iterable[KVCacheBlock | None] | None = None) -> None:
        """Start looking a prompt up in the KV store, which also allocates room for the blocks that the store lacks.

        If the KV is already computed, pass its full-attention blocks as ``chain``. They are written once that room is allocated.

        This does nothing if the store pools still keep blocks allocated for an earlier request with the same ID.
        """
        if self.pools and find.request not in self._prompts and self._chains.count_units(len(find.inputs.token_ids)):
            prompt = self._requests[find.request] = self._prompts[find.request] = _Prompt(find, self.pools)
            self._orders.append(find)
            if chain is not None:
                prompt.waiting[CHAIN] = self._blocks.note(chain)

    def has(self, request: RequestId) -> bool:
        """Return whether a request uses the store."""
        return request in self._requests

    def get_inputs(self, request: RequestId) -> Inputs | None:
        """Return the inputs from which a request's store keys were derived, or None if it does not use the store."""
        prompt = self._requests.get(request)
        return None if prompt is None else prompt.find.inputs

    def count_units(self, request: RequestId) -> int:
        """Return the length of the prompt that a request looked up in the store, or 0 if it does not use the store.

        The unit is the least common multiple of the KV cache groups' block sizes. Tokens that streaming input has added since the
        lookup are not counted.
        """
        prompt = self._requests.get(request)
        return 0 if prompt is None else self._chains.count_units(len(prompt.find.inputs.token_ids))

    def get_hit(self, request: RequestId) -> int | None:
        """Return the length of the request's prefix that is in the KV store, or None while its lookup is pending.

        The unit is the least common multiple of the KV cache groups' block sizes.
        """
        prompt = self._requests.get(request)
        return 0 if prompt is None else prompt.hit

    def has_earlier_hit(self, request: RequestId) -> bool:
        """Return whether a request's store hit uses an earlier kvferry release's keys, so that it must be stored again."""
        prompt = self._requests.get(request)
        return prompt is not None and any(answer.earlier for answer in prompt.answers.get(CHAIN, {}).values())

    def split_by_tier(self, request: RequestId, start: int, end: int) -> list[int]:
        """Return how many of the stored tokens [start, end) were in memory, on disk, on peers and in object storage."""
        prompt = self._requests.get(request)
        chains = self._chains
        answers = prompt.answers.get(CHAIN, {}).values() if prompt else ()
        answer = max(answers, key=lambda each: sum(each.restored), default=None)
        if answer is None or not any(answer.restored):
            return [end - start, 0, 0, 0]
        firsts = accumulate(answer.restored[:-1], initial=answer.num_cached - sum(answer.restored))
        bounds = (min(end, max(start, first // chains.blocks_per_unit * chains.unit_tokens)) for first in firsts)
        return [high - low for low, high in pairwise((start, *bounds, end))]

    def find_junction(self, request: RequestId) -> int:
        """Return the position at which a request's prompt diverges from a stored prefix.

        The unit is the least common multiple of the KV cache groups' block sizes (``unit_tokens``).

        A hybrid model's sliding window or recurrent state is worth storing there, because other prompts are likely to diverge at
        the same point, as after a system prompt. The result is 0 if one is already stored there, or if the model needs none.
        """
        prompt = self._requests.get(request)
        per_unit = self._chains.blocks_per_unit
        if prompt is None or prompt.hit is None or not (per_unit and self._chains.tailed):
            return 0
        boundary = min(answer.num_cached for answer in prompt.answers[CHAIN].values()) // per_unit
        return boundary if boundary > prompt.hit else 0

    def lacks_chain(self, request: RequestId) -> bool:
        """Return whether some of a request's full-attention blocks still have to be written to the store."""
        prompt = self._requests.get(request)
        if prompt is None or prompt.hit is None or CHAIN in prompt.waiting:
            return False
        return prompt.num_written < self._count_chain(prompt)

    def read(self, request: RequestId, num_cached: int, num_tokens: int, tables: Tables) -> None:
        """Plan to read the KV of a request's tokens [num_cached, num_tokens) from the store.

        If the request no longer has a store hit for that range, this plans a read that fails, so that vLLM recomputes the tokens.
        """
        prompt = self._requests.get(request)
        chains = self._chains
        boundary, rest = divmod(num_tokens, chains.unit_tokens)
        hit = -1 if prompt is None or prompt.hit is None else prompt.hit
        if prompt is None or rest or boundary > hit or (chains.tailed and boundary < hit):
            self.finish(request)
            self._reads.append(Copy(0, request, (), {}))
            return
        blocks, slots = self._match_blocks(prompt.answers[CHAIN], num_cached, boundary, tables)
        self._reads.append(self._start(_Running(prompt, self._num_ranks), blocks, slots))

    def write_chain(self, request: RequestId, num_tokens: int, tables: Tables) -> None:
        """Write the full-attention blocks that are complete once this step has computed the first ``num_tokens`` tokens."""
        prompt = self._requests[request]
        blocks = []
        end = min(num_tokens // self._chains.unit_tokens * self._chains.blocks_per_unit, self._count_chain(prompt))
        for group, position in self._chains.list_chain(prompt.num_written, end):
            # Stop at the first block that vLLM has already freed. That happens if the model has no full-attention layers. The
            # store then saves the whole prompt's KV of a sliding-window group instead, but vLLM frees those blocks as they leave
            # the window.
            if (block := self._blocks.get(tables[group], position)) is None:
                break
            blocks.append(block)
        self._blocks.hold(blocks)
        self._write(prompt, CHAIN, prompt.num_written, blocks)
        prompt.num_written += len(blocks)

    def defer_chain(self, request: RequestId, tables: Tables) -> None:
        """Queue a prompt's full-attention blocks for writing to the KV store, while its store lookup is still running.

        The write has to wait, because the lookup allocates room for the blocks. Call this in the engine step that finishes the
        prefill.
        """
        prompt = self._requests[request]
        if CHAIN not in prompt.waiting:
            ids = self._chains.list_chain_ids(tables, 0, self.count_units(request))
            prompt.waiting[CHAIN] = self._blocks.note(self._blocks.get_all(ids))

    def write_tail(self, request: RequestId, boundaries: Sequence[int], blocks: Iterable[KVCacheBlock]) -> None:
        """Schedule storing a hybrid model's sliding windows and recurrent states, which a later prefix hit needs to resume.

        They are written once the store has allocated room for them.

        Args:
            boundaries: The prompt positions whose state is stored, counted in units of ``Chains.unit_tokens`` tokens.
            blocks: The vLLM blocks that contain the state. They must be fully computed by the end of the current step.
        """
        prompt = self._requests[request]
        prompt.num_tails += 1
        prompt.waiting[HIT_TAIL + prompt.num_tails] = self._blocks.note(blocks)
        self._orders.append(Reserve(request, HIT_TAIL + prompt.num_tails, tuple(boundaries)))

    def finish(self, request: RequestId) -> None:
        """Mark a request as finished, so that its leases on store blocks end once its reads and writes have ended."""
        if (prompt := self._requests.pop(request, None)) is not None:
            prompt.is_finished = True
            is_writing = CHAIN in prompt.waiting or any(copy.seal for copy in prompt.copies)
            if is_writing and not prompt.find.skip_restore:  # A pool expects the blocks of a mere write from the start.
                self._orders.append(Expect(request))
            self._settle(prompt)

    def abandon(self, request: RequestId, first_bad: int | None) -> None:
        """Publish no more of a request's writes. If ``first_bad`` is a unit, also delete the stored prompt from there on."""
        if (prompt := self._prompts.get(request)) is None:
            return
        if first_bad is not None:
            self._orders.append(Discard(request, first_bad))
        self._fail(prompt)

    def cancel_waiting(self) -> None:
        """Cancel the writes to the KV store that still wait for its pools to allocate room."""
        for prompt in list(self._prompts.values()):
            self._forget_waiting(prompt)
            self._settle(prompt)

    def reset(self, pools: Collection[str]) -> None:
        """Make all requests go on without the store, because its pools or the engine's weights have changed."""
        self.pools = pools
        for prompt in list(self._prompts.values()):
            self._fail(prompt)

    def apply(self, report: StoreReport) -> None:
        for answer in report.answers:
            self._take_answer(answer)
        for number, is_complete in report.copies:
            if (running := self._running.get(number)) is None:
                continue
            running.num_ranks -= 1
            if not is_complete:
                self._fail(running.prompt)
            if not running.num_ranks:
                self._blocks.release(self._running.pop(number).blocks)
                self._settle(running.prompt)

    def take_orders(self) -> tuple[Order, ...]:
        orders = tuple(self._orders)
        self._orders = []
        return orders

    def take_copies(self) -> tuple[tuple[Copy, ...], tuple[Copy, ...]]:
        """Return and clear this engine step's planned store reads and writes. Call it after vLLM's block allocation."""
        ready = self._ready
        self._ready = []
        for prompt, part in ready:
            if (noted := prompt.waiting.pop(part, None)) is not None:
                first = min(answer.num_cached for answer in prompt.answers[part].values())
                blocks = self._blocks.claim(noted, first)
                self._write(prompt, part, first, blocks)
                if part == CHAIN:
                    prompt.num_written = first + len(blocks)
                self._settle(prompt)
        copies = (tuple(self._reads), tuple(self._writes))
        self._reads = []
        self._writes = []
        return copies

    def _count_chain(self, prompt: _Prompt) -> int:
        return self._chains.count_units(len(prompt.find.inputs.token_ids)) * self._chains.blocks_per_unit

    def _match_blocks(
        self, answers: Mapping[str, Answer], num_cached: int, boundary: int, tables: Tables
    ) -> tuple[tuple[BlockId, ...], dict[str, tuple[BlockId, ...]]]:
        """Return the engine's blocks that a load from the KV store must fill, and their source blocks in each store pool.

        The engine already has the first ``num_cached`` tokens. ``boundary`` is where the load ends, counted in units of the
        fewest tokens that fill whole blocks in every KV cache group.
        """
        chains = self._chains
        # Fast path for full attention: the read needs every block between the engine's cached prefix and the end of the store
        # hit, so those are taken as one range instead of being checked one by one.
        first_whole = min(-(-num_cached // chains.unit_tokens), boundary) if chains.has_full_attention else boundary
        first = num_cached // chains.unit_tokens * chains.blocks_per_unit
        middle = first_whole * chains.blocks_per_unit
        end = boundary * chains.blocks_per_unit
        blocks = chains.list_chain_ids(tables, first_whole, boundary)
        if len(blocks) != end - middle:
            raise InternalError("vLLM has allocated too few blocks for a read from the store")
        entries = chains.list_chain(first, middle) + chains.list_tail([boundary])
        missing = chains.select_missing(entries, num_cached, boundary * chains.unit_tokens)
        blocks += [tables[group][position] for group, position in map(entries.__getitem__, missing)]
        slots = {}
        for pool, answer in answers.items():
            chain = answer.slots or ()
            if answer.earlier:
                chain = chain[: answer.num_cached] + answer.earlier + chain[answer.num_cached + len(answer.earlier) :]
            held = chain[first:middle] + answer.tail
            slots[pool] = chain[middle:end] + tuple(map(held.__getitem__, missing))
        return cast("tuple[BlockId, ...]", tuple(blocks)), slots

    def _take_answer(self, answer: Answer) -> None:
        prompt = self._prompts.get(answer.request)
        if prompt is None or not prompt.is_usable or answer.number != prompt.find.number or answer.pool not in prompt.pools:
            return
        answers = prompt.answers.setdefault(answer.part, {})
        if answer.part == CHAIN and (answer.slots is None or any(_differ(answer, other) for other in answers.values())):
            self._fail(prompt)
        elif answer.slots is None:
            self._blocks.forget(prompt.waiting.pop(answer.part, ()))
            self._settle(prompt)
        else:
            answers[answer.pool] = answer
            if len(answers) < len(prompt.pools):
                return
            if answer.part in prompt.waiting:
                self._ready.append((prompt, answer.part))
            if answer.part == CHAIN:
                hits = {each.hit for each in answers.values()}
                # All ranks must load the same prefix, so use the shortest of their hits in the KV store. For a model with sliding
                # windows or recurrent states, unequal hits count as a miss. Each rank has reserved only the window or state at
                # the end of its own hit, which is of no use for a shorter prefix.
                prompt.hit = 0 if self._chains.tailed and len(hits) > 1 else min(hits)
                prompt.num_written = min(each.num_cached for each in answers.values())

    def _write(self, prompt: _Prompt, part: int, first: int, blocks: Sequence[KVCacheBlock]) -> None:
        """Plan to copy the engine's KV ``blocks`` into the space that the KV store has allocated for ``prompt``.

        A prompt has one allocation for its full-attention blocks, and one for each sliding window or recurrent state. The copy
        goes to allocation number ``part``, starting at its block ``first``.
        """
        if blocks:
            end = first + len(blocks)
            answers = prompt.answers[part].items()
            slots = {pool: (answer.slots or ())[max(first, answer.num_cached) : end] for pool, answer in answers}
            running = _Running(prompt, self._num_ranks, blocks, Seal(prompt.find.request, part, end))
            self._writes.append(self._start(running, self._blocks.list_ids(blocks), slots))

    def _start(self, running: _Running, blocks: tuple[BlockId, ...], slots: dict[str, tuple[BlockId, ...]]) -> Copy:
        prompt = running.prompt
        copy = Copy(next(self._numbers), running.prompt.find.request, blocks, slots)
        self._running[copy.number] = running
        prompt.copies.append(running)
        if (adapter := prompt.find.inputs.adapter) is None:
            return copy
        return replace(copy, adapter=adapter, adapter_digest=next(iter(prompt.answers[CHAIN].values())).adapter_digest)

    def _fail(self, prompt: _Prompt) -> None:
        prompt.is_usable = False
        prompt.is_finished = True
        if self._requests.get(prompt.find.request) is prompt:
            del self._requests[prompt.find.request]
        self._forget_waiting(prompt)
        self._settle(prompt)

    def _forget_waiting(self, prompt: _Prompt) -> None:
        while prompt.waiting:
            self._blocks.forget(prompt.waiting.popitem()[1])

    def _settle(self, prompt: _Prompt) -> None:
        """Tell the sidecar's KV store to publish the prompt's blocks that all ranks have written, so that lookups find them.

        Writes are published oldest first. Once the request has ended and has no read or write pending, also release its blocks in
        the store.
        """
        chains = self._chains
        while prompt.copies and not prompt.copies[0].num_ranks:
            if (seal := prompt.copies.popleft().seal) is not None and prompt.is_usable:
                self._orders.append(seal)
                # Count the blocks that the request has just stored as part of its cached prefix. If vLLM preempts the request, it
                # can then load them from the store instead of recomputing them.
                if not chains.tailed:
                    max_hit = chains.find_max_hit(len(prompt.find.inputs.token_ids))
                    prompt.hit = min(seal.end // chains.blocks_per_unit, max_hit)
        name = prompt.find.request
        if prompt.is_finished and not (prompt.copies or prompt.waiting) and self._prompts.get(name) is prompt:
            del self._prompts[name]
            self._orders.append(Release(name))


def _differ(one: Answer, other: Answer) -> bool:
    """Return whether two store lookups for one request saw different files for its LoRA adapter on their hosts."""
    return one.adapter_digest != other.adapter_digest
