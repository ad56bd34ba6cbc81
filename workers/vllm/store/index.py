"""Hashes prompts, and makes the RPCs that look up, allocate, commit and free their blocks in a store pool.

An *index* is the client of one pool. The scheduler process runs the index of each pool on its host, so a lookup needs no engine
step. For a pool on another host, the pool's first rank runs the index, and its requests and results travel with the engine's
steps.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import compress
from typing import Any, TypeVar

from kvferry import control
from kvferry.common import logs, tracing
from kvferry.common.prefixes.lookahead_keys import join_salt, shift_prompt
from kvferry.common.prefixes.prompt_keys import hash_prompt, pack_tokens
from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.supervisor import restarting
from kvferry.errors import DeadlineExceededError, KvferryError, PeerUnavailableError
from kvferry.keys import BlockKey
from kvferry.kvstore.objects.runs import RUN_BLOCKS
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.framed import FramedChannel
from kvferry.types import PROBE_PREFIX, BlockId, OwnerId, RequestId, member_owner
from kvferry.workers.features import report_off, report_on
from kvferry.workers.session.discarding import discard_blocks
from kvferry.workers.session.tasks import Tasks
from kvferry.workers.vllm.messages.block_events import MAX_RETRACTED, RankBlockTracker, describe_block
from kvferry.workers.vllm.messages.store import (
    CHAIN,
    HIT_TAIL,
    Answer,
    Discard,
    Expect,
    Find,
    Order,
    Reserve,
    Seal,
    StoreAccess,
    StoreReport,
)
from kvferry.workers.vllm.store.chains import Chains

log = logging.getLogger(__name__)

A = TypeVar("A")

# The timeout of a store RPC. It must exceed the 4 s that the sidecar may spend fetching blocks from slower tiers.
_CALL_SECONDS = 6.0
_FOLLOW_AGAIN_SECONDS = 1.0
_FLUSH_POLL_SECONDS = 0.0002
# A store lookup can include the prompt's token IDs, to find blocks that earlier kvferry releases stored. It includes at most this
# many, to stay within the RPC's size limit.
_MAX_SHARD_TOKENS = 1 << 19
# The number of block boundaries, counted back from the end of a stored prefix, at which a lookup asks peer hosts for a sliding
# window or recurrent state. The lookup has to guess, because the cluster's directory does not list windows or states.
_NUM_REMOTE_TAILS = 2
# A hybrid model can reuse a prefix only if the sliding window or recurrent state at its end is stored too. A lookup tries at most
# this many prefix lengths in this host's store. A try can fail because the candidates are chosen by checking only one block of
# each window.
_MAX_LOCAL_TAILS = 4
# When searching a stored prefix for a sliding window or recurrent state, a lookup first probes only this many block boundaries at
# the prefix's end. That usually suffices, because a conversation's previous turn stored its window or state there.
_NUM_NEAR_BOUNDARIES = 16
# With a draft model, earlier kvferry releases derived different block keys, so a prompt is also looked up under those keys. These
# IDs name the two sets of blocks that this lookup reserves: the full-attention blocks (chain), and the sliding window or
# recurrent state (tail).
_EARLIER_CHAIN = -1
_EARLIER_TAIL = -2

HashAdapter = Callable[[str], str | None]
"""Returns the digest of the adapter at a path, or None if it is unknown."""


@dataclass(slots=True)
class _Part:
    owner: OwnerId
    keys: tuple[BlockKey, ...]
    after: BlockKey | None = None
    slots: tuple[BlockId, ...] = ()
    num_sealed: int = 0
    erased_at: int = 0


@dataclass(slots=True)
class _Prompt:
    """A prompt for which a store pool keeps blocks allocated.

    ``units`` are its prefix hashes. ``last`` is the task of its latest store operation, for which the next operation waits.
    ``first_bad`` is the unit from which its blocks are to be deleted after their release.
    """

    find: Find
    units: Sequence[BlockKey] = ()
    parts: dict[int, _Part] = field(default_factory=dict)
    last: asyncio.Task[None] | None = None
    first_bad: int | None = None


class Indexes:
    """Runs one process's calls to store pools on ``loop``, with one client per pool. Other threads call the public methods."""

    def __init__(self, loop: asyncio.AbstractEventLoop, chains: Chains, hash_adapter: HashAdapter) -> None:
        self._loop = loop
        self._create = partial(_Index, chains, hash_adapter, self._post)
        self._indexes: dict[str, _Index] = {}
        self._tasks = Tasks(loop)
        self._news = threading.Condition()
        self._report = StoreReport()
        self._num_pending = 0
        self._is_flushing = False

    @property
    def is_busy(self) -> bool:
        """Whether store operations are pending, or their results have not been collected."""
        return bool(self._num_pending or self._report)

    def submit(self, pools: Collection[StoreAccess], orders: Sequence[Order]) -> None:
        """Start the store operations ``orders``, such as prefix lookups, on each of the sidecar pools ``pools``.

        Connections to pools that are not in ``pools`` are closed.
        """
        with self._news:
            self._num_pending += len(pools) * len(orders)
        self._loop.call_soon_threadsafe(self._dispatch, pools, orders)

    def wait(self, seconds: float) -> None:
        """Wait up to ``seconds`` until a lookup or reservation has a result, or no store operation is pending."""
        with self._news:
            self._news.wait_for(lambda: self._report.answers or not self._num_pending, seconds)

    def wait_until_sent(self, seconds: float) -> None:
        """Wait up to ``seconds`` until the submitted store operations have been sent to the sidecar.

        Waiting frees the GIL, which the event loop's thread needs to send them.
        """
        with self._news:
            self._is_flushing = True
            self._tasks.submit(self._flush(seconds))
            self._news.wait_for(lambda: not self._is_flushing, seconds)

    def take_report(self) -> StoreReport:
        """Return and clear the results of the store operations that have finished."""
        with self._news:
            if report := self._report:
                self._report = StoreReport()
        if len(report.changes) >= MAX_RETRACTED and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._post_more_changes)
        return report

    async def close(self) -> None:
        while self._indexes:
            await self._indexes.popitem()[1].close()
        await self._tasks.close()

    def _dispatch(self, pools: Collection[StoreAccess], orders: Sequence[Order]) -> None:
        for name in self._indexes.keys() - {access.pool for access in pools}:
            _ = self._tasks.spawn(self._indexes.pop(name).close())
        for access in pools:
            index = self._indexes.get(access.pool) or self._indexes.setdefault(access.pool, self._create(access))
            for order in orders:
                index.start(order).add_done_callback(self._count_done)

    async def _flush(self, seconds: float) -> None:
        """Wait up to ``seconds`` until all submitted store RPCs have been sent, and then wake :meth:`wait_until_sent`.

        It is enough to watch the send buffers, because the event loop starts the tasks that fill them before this one.
        """
        deadline = self._loop.time() + seconds
        while any(index.is_sending for index in self._indexes.values()) and self._loop.time() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_FLUSH_POLL_SECONDS)
        with self._news:
            self._is_flushing = False
            self._news.notify_all()

    def _post_more_changes(self) -> None:
        for index in self._indexes.values():
            index.post_changes()

    def _post(self, report: StoreReport) -> None:
        with self._news:
            self._report += report
            self._news.notify_all()

    def _count_done(self, _: object) -> None:
        with self._news:
            self._num_pending -= 1
            self._news.notify_all()


class _Calls:
    """Makes RPCs to a store pool over kvferry's own Unix socket protocol."""

    def __init__(self, access: StoreAccess) -> None:
        self._directory = access.directory
        self._peer = f"store at {access.directory}"
        self._framed: FramedChannel | None = None
        self._connecting = asyncio.Lock()

    @property
    def is_sending(self) -> bool:
        """Whether part of an RPC to the sidecar is still waiting for room in the socket's buffer."""
        return self._framed is not None and self._framed.is_open and self._framed.transport.get_write_buffer_size() > 0

    async def call(self, method: rpc.Rpc[Any, A], request: object) -> A:
        return await (await self._connect()).call(method, request, _CALL_SECONDS, self._peer)

    async def stream(self, method: rpc.Rpc[Any, A], request: object) -> AsyncGenerator[A, None]:
        return (await self._connect()).stream(method, request, self._peer)

    async def close(self) -> None:
        if self._framed is not None:
            self._framed.transport.abort()
            await asyncio.sleep(0)  # Yield once, because the aborted socket closes only in the event loop's next iteration.

    async def _connect(self) -> FramedChannel:
        async with self._connecting:
            if self._framed is None or not self._framed.is_open:
                self._framed = await FramedChannel.connect(self._directory)
            return self._framed


class _Index:
    """The client of one store pool. It runs each prompt's operations in order. Event loop only."""

    def __init__(
        self, chains: Chains, hash_adapter: HashAdapter, post: Callable[[StoreReport], None], access: StoreAccess
    ) -> None:
        self._chains = chains
        self._hash_adapter = hash_adapter
        self._post = post
        self._access = access
        self._calls = _Calls(access)
        self._tasks = Tasks(asyncio.get_running_loop())
        self._prompts: dict[RequestId, _Prompt] = {}
        self._tracker = RankBlockTracker()
        self._generation = 0
        self._following: asyncio.Task[None] | None = None
        self._discarding: set[BlockKey] = set()  # The first bad block of each deletion in progress.

    @property
    def is_sending(self) -> bool:
        return self._calls.is_sending

    def start(self, order: Order) -> asyncio.Task[None]:
        prompt = self._prompts.get(order.request)
        before = prompt.last if prompt else None
        if isinstance(order, Find):
            prompt = self._prompts[order.request] = _Prompt(order)
        task = self._tasks.spawn(self._run(order, prompt, before))
        if prompt is not None:
            prompt.last = task
        return task

    async def close(self) -> None:
        try:
            await self._tasks.close()
        finally:
            await self._calls.close()

    async def _run(self, order: Order, prompt: _Prompt | None, before: Awaitable[None] | None) -> None:
        answer = Answer(self._access.pool, order.request, order.part if isinstance(order, Reserve) else CHAIN)
        try:
            if before is not None:
                await before
            if prompt is None:
                pass
            elif isinstance(order, Find):
                found = await tracing.run_resumed("kv.store.lookup", order.request, self._find(prompt))
                answer = found or answer
            elif isinstance(order, Reserve):
                answer = await self._reserve(prompt, order) or answer
            elif isinstance(order, Seal):
                await self._seal(prompt, order)
            elif isinstance(order, Expect):
                await self._expect(prompt)
            elif isinstance(order, Discard):
                prompt.first_bad = order.first
            else:
                await self._release(prompt)
                if prompt.first_bad is not None:
                    _ = self._tasks.spawn(self._discard(prompt, prompt.first_bad))
        except KvferryError as error:
            log.debug("the KV store refused a request: %s", logs.shown(request=order.request, why=error))
        except Exception:
            # Catch every error, because the request's later operations, such as freeing its store blocks, must still run.
            log.exception("KV store call failed: %s", logs.shown(request=order.request))
        # A failed lookup is answered too, because the request cannot be scheduled without a result.
        if isinstance(order, Find | Reserve):
            self._post(StoreReport(answers=(replace(answer, number=prompt.find.number if prompt else 0),)))

    async def _find(self, prompt: _Prompt) -> Answer | None:
        find = prompt.find
        inputs = prompt.find.inputs
        chains = self._chains
        access = self._access
        extra_keys = [inputs.weights] if inputs.weights else []
        digest = inputs.adapter_digest
        if inputs.adapter is not None:
            hashed: str | None = digest or await asyncio.to_thread(self._hash_adapter, inputs.adapter.path)
            if hashed is None:
                return None
            extra_keys = [inputs.weights, hashed]
            digest = hashed
        root = inputs.namespace, access.fingerprint, chains.unit_tokens
        encoded = [*map(str.encode, extra_keys)]
        prompt.units = hash_prompt(*root, *shift_prompt(inputs.token_ids, encoded, chains.lookahead), inputs.media)
        chain = self._add_part(prompt, CHAIN, chains.derive_chain_keys(prompt.units))
        hit = chains.find_max_hit(len(inputs.token_ids))
        tail = tuple[BlockId, ...]()
        restored = tuple[int, ...]()
        if chain.keys:
            restored = (await self._acquire(prompt, chain, skip_restore=find.skip_restore)).restored
            hit = min(hit, chain.num_sealed // chains.blocks_per_unit)
        if find.names:
            self._publish(prompt, 0)
        if chains.tailed and hit:
            hit, tail = (0, ()) if find.skip_restore else await self._find_tail(prompt, HIT_TAIL, prompt.units, 1, hit)
        answer = Answer(access.pool, find.request, CHAIN, chain.slots, chain.num_sealed, hit, tail, digest)
        answer = replace(answer, restored=restored, erased_at=chain.erased_at)
        if chains.lookahead and not find.skip_restore and hit < len(prompt.units):
            earlier_units = hash_prompt(*root, inputs.token_ids, encoded, inputs.earlier_media)
            with suppress(KvferryError):
                return await self._extend_hit(prompt, earlier_units, answer)
        return answer

    async def _extend_hit(self, prompt: _Prompt, units: Sequence[BlockKey], answer: Answer) -> Answer:
        """Extend a store hit under speculative decoding with blocks that earlier kvferry releases stored.

        Those releases keyed blocks by the prefix hashes ``units``. But a draft model's KV for a block also depends on the tokens
        after it. The last matching blocks may come from a prompt that continued differently, so they are normally left out.

        Hybrid models can only use a hit that ends at a stored sliding window or recurrent state. If leaving the last blocks out
        would lose the hit for that reason, they may be used anyway. Wrong draft KV only lowers the acceptance rate, and cannot
        change the output.
        """
        chains = self._chains
        # Start the lookup at a multiple of RUN_BLOCKS. Object storage keeps that many blocks per object, and finds an object only
        # by its first block.
        first = answer.hit * chains.blocks_per_unit // RUN_BLOCKS * RUN_BLOCKS
        part = self._add_part(prompt, _EARLIER_CHAIN, chains.derive_chain_keys(units)[first:])
        slots = await self._calls.call(api.LEASE, control.Lease(part.owner, part.keys, prompt.find.inputs.namespace))
        if not slots:
            del prompt.parts[_EARLIER_CHAIN]
        num_matching = (first + len(slots)) // chains.blocks_per_unit
        hit = min(num_matching - 1, len(prompt.units))
        tail = tuple[BlockId, ...]()
        if chains.tailed and hit > answer.hit:
            hit, tail = await self._find_tail(prompt, _EARLIER_TAIL, units, hit, hit)
            if not hit:
                max_hit = min(num_matching, len(prompt.units))
                hit, tail = await self._find_tail(prompt, _EARLIER_TAIL, units, answer.hit + 1, max_hit)
        if hit <= answer.hit:
            return answer
        return replace(
            answer, hit=hit, tail=tail, earlier=slots[answer.num_cached - first : hit * chains.blocks_per_unit - first]
        )

    async def _find_tail(
        self, prompt: _Prompt, part: int, units: Sequence[BlockKey], min_hit: int, max_hit: int
    ) -> tuple[int, tuple[BlockId, ...]]:
        """Find the last position in the prompt for which a hybrid model's sliding window or recurrent state is stored.

        Return that position, or 0 if there is none, and the pool blocks that hold the data, which are leased to prevent their
        eviction. Only positions from ``min_hit`` to ``max_hit`` are searched. All positions are in units of
        ``Chains.unit_tokens`` tokens.
        """
        remote = range(max_hit, 0, -1)[: 0 if prompt.find.skip_peer_fetch else _NUM_REMOTE_TAILS]
        num_left = _MAX_LOCAL_TAILS
        first_near = max(min_hit, max_hit + 1 - _NUM_NEAR_BOUNDARIES)
        for boundaries in (range(first_near, max_hit + 1), range(min_hit, first_near)):
            if not (boundaries and num_left):
                break
            markers = self._chains.list_markers(boundaries[-1], boundaries[0])
            stored = await self._calls.call(api.PROBE_BLOCKS, self._chains.derive_keys(units, markers))
            local = list(compress(boundaries, stored))[-num_left:]
            num_left -= len(local)
            candidates = {*local, *(boundary for boundary in remote if boundary in boundaries)}
            boundary, slots = await self._lease_last_tail(prompt, part, units, candidates)
            if boundary:
                return boundary, slots
        return 0, ()

    async def _lease_last_tail(
        self, prompt: _Prompt, part: int, units: Sequence[BlockKey], boundaries: Collection[int]
    ) -> tuple[int, tuple[BlockId, ...]]:
        """Find a prompt's last fully stored sliding window or recurrent state, and protect it from eviction.

        A hybrid model's prefix hit can end only where that state is stored. ``boundaries`` are the prompt positions to try, in
        multiples of ``Chains.unit_tokens`` tokens. Return the position found and the IDs of the state's blocks in the store, or
        (0, ()).
        """
        chains = self._chains
        find = prompt.find
        for boundary in sorted(boundaries, reverse=True):
            # With chunked local attention, a token at the start of a chunk attends to nothing before it. A hit that ends there
            # needs no blocks for those layers, so there is nothing to look up in the store.
            if not (keys := chains.derive_keys(units, chains.list_tail([boundary]))):
                return boundary, ()
            owner = self._add_part(prompt, part, keys).owner
            after = chains.get_anchor(units, boundary)
            slots = await self._calls.call(
                api.LEASE, control.Lease(owner, keys, find.inputs.namespace, "", find.retention_seconds, after)
            )
            if len(slots) == len(keys):
                return boundary, slots
            if slots:
                await self._calls.call(api.RELEASE, owner)
            del prompt.parts[part]
        return 0, ()

    async def _reserve(self, prompt: _Prompt, order: Reserve) -> Answer | None:
        if not prompt.units:
            return None
        part = self._add_part(
            prompt, order.part, self._chains.derive_keys(prompt.units, self._chains.list_tail(order.boundaries))
        )
        part.after = self._chains.get_anchor(prompt.units, max(order.boundaries))
        await self._acquire(prompt, part, skip_restore=True)
        return Answer(self._access.pool, order.request, order.part, part.slots, part.num_sealed, erased_at=part.erased_at)

    def _add_part(self, prompt: _Prompt, number: int, keys: tuple[BlockKey, ...]) -> _Part:
        name = prompt.find.request if number == CHAIN else RequestId(f"{prompt.find.request}:tail{number}")
        # This is the prompt's second lookup, under the block keys of earlier kvferry releases. PROBE_PREFIX makes the sidecar
        # leave it out of its hit statistics, which would otherwise count the prompt twice.
        if number in (_EARLIER_CHAIN, _EARLIER_TAIL):
            name = RequestId(PROBE_PREFIX + name)
        part = prompt.parts[number] = _Part(member_owner(name, self._access.membership), keys)
        return part

    async def _acquire(self, prompt: _Prompt, part: _Part, *, skip_restore: bool) -> control.Acquired:
        find = prompt.find
        inputs = prompt.find.inputs
        may_be_sharded = self._access.has_shards and not (skip_restore or inputs.adapter or inputs.media)
        tokens = inputs.token_ids[:_MAX_SHARD_TOKENS] if may_be_sharded else ()
        request = control.Acquire(
            part.owner,
            part.keys,
            len(part.keys),
            inputs.namespace,
            join_salt(inputs.weights, self._chains.lookahead),
            tuple([name[-8:] for name in find.names]),
            skip_restore,
            find.skip_peer_fetch,
            find.retention_seconds,
            pack_tokens(tokens).tobytes(),
        )
        acquired = await self._calls.call(api.ACQUIRE, request)
        part.slots = acquired.blocks
        part.num_sealed = acquired.cached_blocks
        part.erased_at = acquired.erased_at
        return acquired

    async def _seal(self, prompt: _Prompt, order: Seal) -> None:
        part = prompt.parts[order.part]
        if (first := part.num_sealed) < order.end:
            seal = control.Seal(part.owner, part.slots[first : order.end], part.keys[first : order.end], part.after)
            await self._calls.call(api.SEAL, seal)
            part.num_sealed = order.end
            if prompt.find.names:
                self._publish(prompt, first)

    async def _expect(self, prompt: _Prompt) -> None:
        """Tell the pool that the rest of a prompt is being copied. A Seal without blocks means that."""
        chain = prompt.parts.get(CHAIN)
        if chain is not None and chain.num_sealed < len(chain.slots):
            await self._calls.call(api.SEAL, control.Seal(chain.owner, (), ()))

    async def _release(self, prompt: _Prompt) -> None:
        """End the leases on a prompt's blocks in the store, retrying until a stalled sidecar responds.

        Blocks that are released earlier are evicted earlier. Sliding windows and recurrent states therefore go first, because
        they are useless without the full-attention blocks before them.
        """
        try:
            for part in reversed(prompt.parts.values()):
                while part.keys:
                    with suppress(DeadlineExceededError):
                        await self._calls.call(api.RELEASE, part.owner)
                        break
        finally:
            if self._prompts.get(prompt.find.request) is prompt:
                del self._prompts[prompt.find.request]

    async def _discard(self, prompt: _Prompt, unit: int) -> None:
        """Delete a prompt's blocks from ``unit`` on. That waits for their other readers, so nothing may wait for it."""
        chains = self._chains
        keys = prompt.parts[CHAIN].keys
        first = unit * chains.blocks_per_unit
        if not keys:  # The model has only recurrent states.
            keys = chains.derive_keys(prompt.units, chains.list_tail([unit + 1]))
        if keys[first] in self._discarding:
            return
        self._discarding.add(keys[first])
        try:
            await discard_blocks(self._access.directory, keys, first)
        finally:
            self._discarding.remove(keys[first])

    def _publish(self, prompt: _Prompt, first: int) -> None:
        """Queue the KV events that report a prompt's blocks as stored, from block index ``first`` on.

        Nothing is queued if the store pool does not report evictions, because subscribers would never learn that a block is gone.
        """
        if self._following is None:
            self._following = self._tasks.spawn(self._follow_evictions())
        if prompt.find.generation > self._generation:
            self._tracker = RankBlockTracker()
            self._generation = prompt.find.generation
        if prompt.find.generation == self._generation and not self._following.done():
            chain = prompt.parts[CHAIN]
            find = prompt.find
            new = self._tracker.find_untracked(chain.keys, first, min(chain.num_sealed, len(find.names)))
            describe = partial(describe_block, find.names, find.inputs.token_ids, self._chains.unit_tokens, find.inputs.namespace)
            self._tracker.stored([chain.keys[index] for index in new], [describe(index, self._chains.lookahead) for index in new])
            self.post_changes()

    @restarting("the reading of the store's evictions")
    async def _follow_evictions(self) -> None:
        try:
            while True:
                async with aclosing(await self._calls.stream(api.AWAIT_EVICTIONS, control.Empty())) as evictions:
                    # Each batch lists keys that the sidecar has evicted. An empty batch marks the start of a new stream.
                    # Evictions before it may have been missed, so all blocks that no request is using are then treated as
                    # evicted.
                    async for keys in evictions:
                        report_on(OptionalFeature.STORE_EVENTS)
                        if keys:
                            self._tracker.evicted(keys, self._select_held(set(keys)))
                        else:
                            self._tracker.lost(itertools.chain.from_iterable(self._list_held()))
                        self.post_changes()
                await asyncio.sleep(_FOLLOW_AGAIN_SECONDS)
        except KvferryError as error:
            if not isinstance(error, PeerUnavailableError):
                report_off(OptionalFeature.STORE_EVENTS, f"the sidecar does not report evictions: {error}")
            self._tracker.lost()
            self.post_changes()

    def _select_held(self, keys: set[BlockKey]) -> set[BlockKey]:
        held: set[BlockKey] = set()
        for chain_keys in self._list_held():
            held |= keys.intersection(chain_keys)
        return held

    def _list_held(self) -> Iterator[Sequence[BlockKey]]:
        for prompt in self._prompts.values():
            if prompt.find.names and (chain := prompt.parts.get(CHAIN)):
                yield chain.keys[: chain.num_sealed]

    def post_changes(self) -> None:
        if changes := self._tracker.take():
            self._post(StoreReport(changes=tuple((self._generation, change) for change in changes)))
