"""Records cache hits and misses per request, and counts hits, misses and sent bytes per namespace."""

from __future__ import annotations

import asyncio
import math
import re
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice, repeat
from operator import is_not
from typing import NamedTuple

from kvferry.clock import Clock
from kvferry.common.bounded import BoundedDict
from kvferry.common.supervisor import restarting
from kvferry.common.waiting import wait_for_event
from kvferry.control import Acquire, Acquired
from kvferry.errors import Stage
from kvferry.keys import KEY_BYTES, BlockKey, Namespace, get_tenant
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.journal import Removal
from kvferry.kvstore.pool.misses import Misses
from kvferry.layout import differences, render_differences
from kvferry.stored import STORE_SOURCES, Lookup, MissCount, MissReason, NamespaceUse
from kvferry.types import OwnerId, RequestId, decode_owner, is_probe, request_of

_MAX_LOOKUPS = 1024
_MAX_CHAIN_BYTES = 8 << 20
# Clients choose namespaces freely, so the counters are an LRU cache. An evicted namespace restarts from 0.
_MAX_NAMESPACES = 64
_FOLLOW_SECONDS = 5.0
_BUSY_FOLLOW_SECONDS = 0.05
_EVENTS_PER_STEP = 1024  # Processing this many of the pool's store and evict events blocks the event loop for about 1 ms.
_MAX_UNEXPLAINED = 1 << 14
_MAX_LOST_KEYS = 1 << 15
# vLLM turns a request ID into [SAMPLE_][ENDPOINT-]ID[-PROMPT][-RANDOM], such as cmpl-ID-0-83222783.
_VLLM_PREFIX = re.compile(r"(\d+_)?([a-z]+-)*")
_VLLM_SUFFIX = re.compile(r"([-_]\d+)?(-[0-9a-f]{8})?")
_VLLM_INTERNAL_ID = re.compile(r"([^-_]+[-_].+)-[0-9a-f]{8}(#\d+)?")


@dataclass(slots=True)
class _Use:
    # The number of looked-up blocks for each miss reason. The key None counts the hits.
    blocks: Counter[MissReason | None] = field(default_factory=Counter)
    sent_bytes: int = 0


class _MissedValues(NamedTuple):
    """The heads that lookups missed while the pool's journal ended at ``position``."""

    position: int
    use: _Use
    heads: list[BlockKey]


class Lookups:
    """The lookup history of one pool. Other components record known miss reasons in ``misses``. Event loop only."""

    def __init__(self, clock: Clock) -> None:
        self.misses = Misses()
        self.num_prompt_blocks = 0
        self.num_hit_blocks = [0] * len(STORE_SOURCES)
        self._clock = clock
        self._store: Store | None = None
        self._position = -1
        self._is_behind = asyncio.Event()
        self._recent: deque[tuple[float, Lookup]] = deque(maxlen=_MAX_LOOKUPS)
        # The request ID and the concatenated block keys of each recent cache lookup, oldest first.
        self._chains: deque[tuple[RequestId, bytes]] = deque()
        self._chain_bytes = 0
        self._uses = BoundedDict[Namespace, _Use](_MAX_NAMESPACES)
        # Misses of values are explained in the background, because following the journal takes longer than their lookup.
        self._unexplained: deque[_MissedValues] = deque()
        self._num_unexplained = 0

    def serve(self, store: Store) -> None:
        """Switch to tracking lookups in ``store``, which replaces the previous block store when the model or KV layout changes.

        If only the layout has changed, remember the discarded blocks' keys, so that later misses on them are attributed to that
        change.
        """
        self._explain_values(math.inf)
        before = self._store
        self._store = store
        self._position = 0
        if before is None or before.fingerprint != store.fingerprint:
            # The model has changed, so the old block keys are never looked up again and no cache miss on them will need
            # explaining.
            return
        keys = before.ask(lambda pool, _: list(islice(pool.stored(), _MAX_LOST_KEYS)))
        detail = render_differences(differences(before.layout, store.layout)) or "the memory layout changed"
        self.misses.note(keys, MissReason.LAYOUT, self._clock.now(), detail)

    def answered(
        self, owner: OwnerId, namespace: Namespace, keys: Sequence[BlockKey], restored: tuple[int, ...] = (), seconds: float = 0.0
    ) -> None:
        """Record the hits and the causes of the misses in a finished prefix lookup of ``keys``.

        Args:
            owner: Identifies the request, and whether its prefill or its decode made the lookup.
            restored: The numbers of blocks that were fetched from disk, from peers and from the object store.
            seconds: How long the lookup waited for those blocks.
        """
        request = request_of(owner)
        if self._store is None or not keys or is_probe(request):
            return
        num_found = self._store.count_prefix(keys)
        is_stored = b"\1" * num_found + bytes(map(is_not, self._store.find(keys[num_found:]), repeat(None)))
        if num_found < len(keys) and self._apply_journal(self._store) == _EVENTS_PER_STEP:
            self._is_behind.set()
        now = self._clock.now()
        parts = self.misses.explain(keys, is_stored, now)
        stage = Stage.DECODE if owner == decode_owner(request) else Stage.PREFILL
        self._recent.append((now, Lookup(request, stage, namespace, 0.0, parts, restored, seconds if restored else 0.0)))
        self._keep_chain(request, self._store.ask(lambda pool, _: pool.join_keys(keys)))
        use = self._touch(namespace)
        for part in parts:
            use.blocks[part.missed] += part.blocks

    def count_values(self, namespace: Namespace, num_found: int, missing: Sequence[BlockKey]) -> None:
        """Count a lookup of values that found ``num_found`` blocks and missed the heads ``missing``. It has no request ID."""
        use = self._touch(namespace)
        use.blocks[None] += num_found
        if self._store is None or not missing:
            return
        position = self._store.position
        if not self._unexplained or self._unexplained[-1].position != position or self._unexplained[-1].use is not use:
            self._unexplained.append(_MissedValues(position, use, []))
        self._unexplained[-1].heads.extend(missing)
        self._num_unexplained += len(missing)
        if self._num_unexplained > _MAX_UNEXPLAINED:
            self._is_behind.set()

    def count_reuse(self, request: Acquire, acquired: Acquired) -> None:
        """Update the cache hit statistics of each storage tier for a prompt that an engine is about to prefill.

        Store clients' reads (the Lease RPC) are not counted, because each rank repeats them for the same prompt.
        """
        if is_probe(request_of(request.owner)):
            return
        self.num_prompt_blocks += len(request.keys)
        for source, num_blocks in enumerate((max(0, acquired.cached_blocks - sum(acquired.restored)), *acquired.restored)):
            self.num_hit_blocks[source] += num_blocks

    def sent(self, namespace: Namespace, nbytes: int) -> None:
        """Count bytes sent to a peer for a namespace."""
        self._touch(namespace).sent_bytes += nbytes

    def note_write(self, namespace: Namespace) -> None:
        """Make a tenant that stores blocks appear in the usage statistics, even if it never looks any up."""
        if namespace:
            self._touch(namespace)

    def of(self, request: str) -> tuple[Lookup, ...]:
        """Return the recent cache lookups of a request, oldest first.

        The ID ``request`` may name one of the router's attempts to serve a request, or the request with all its attempts.
        """
        now = self._clock.now()
        return tuple(
            replace(lookup, age_seconds=now - when) for when, lookup in self._recent if _belongs_to(lookup.request, request)
        )

    def find_keys(self, request: str) -> tuple[BlockKey, ...]:
        """Return the keys of a request's latest lookup, or none if it is not on record."""
        chain = next((chain for each, chain in reversed(self._chains) if request and _belongs_to(each, request)), b"")
        return tuple(BlockKey(chain[at : at + KEY_BYTES]) for at in range(0, len(chain), KEY_BYTES))

    def uses(self) -> tuple[NamespaceUse, ...]:
        """Return the counters of each namespace that is active or has a quota, least recently used first."""
        if self._store is not None and self._unexplained:
            self._apply_journal(self._store)
            self._explain_values(math.inf)
        limited = self._store.ask(lambda pool, _: list(pool.quotas.limits)) if self._store else []
        unused = {namespace: _Use() for namespace in limited if namespace not in self._uses}
        return tuple(self._summarize(namespace, use) for namespace, use in {**unused, **self._uses}.items())

    def forget(self, is_erased: Callable[[Namespace], bool]) -> None:
        """Drop the counters and the recent lookups of the namespaces that ``is_erased`` selects."""
        for tenant in list(filter(is_erased, self._uses)):
            del self._uses[tenant]
        requests = {lookup.request for _, lookup in self._recent if is_erased(lookup.namespace)}
        kept = [(when, lookup) for when, lookup in self._recent if lookup.request not in requests]
        self._recent = deque(kept, maxlen=_MAX_LOOKUPS)
        self._chains = deque((request, chain) for request, chain in self._chains if request not in requests)
        self._chain_bytes = sum(len(chain) for _, chain in self._chains)

    @restarting("the tracking of evictions")
    async def run(self) -> None:
        """Poll the pool's log of stored and evicted blocks until cancelled, so that a miss can say when its block was evicted."""
        while True:
            num_events = self._apply_journal(self._store) if self._store is not None else 0
            if num_events == _EVENTS_PER_STEP:
                await asyncio.sleep(0)
                continue
            self._is_behind.clear()
            await wait_for_event(self._is_behind, _BUSY_FOLLOW_SECONDS if num_events else _FOLLOW_SECONDS)

    def _keep_chain(self, request: RequestId, chain: bytes) -> None:
        self._chains.append((request, chain))
        self._chain_bytes += len(chain)
        while len(self._chains) > _MAX_LOOKUPS or self._chain_bytes > _MAX_CHAIN_BYTES:
            self._chain_bytes -= len(self._chains.popleft()[1])

    def _touch(self, namespace: Namespace) -> _Use:
        """Return the counters of a namespace's tenant and mark them as most recently used."""
        return self._uses.touch(get_tenant(namespace), _Use)

    def _summarize(self, namespace: Namespace, use: _Use) -> NamespaceUse:
        missed = tuple(MissCount(reason, blocks) for reason, blocks in use.blocks.items() if reason is not None)
        if self._store is None:
            return NamespaceUse(namespace, use.blocks[None], missed, sent_bytes=use.sent_bytes)
        blocks, quota = self._store.ask(lambda pool, _: (pool.quotas.blocks(namespace), pool.quotas.limits.get(namespace)))
        return NamespaceUse(namespace, use.blocks[None], missed, blocks, quota, use.sent_bytes)

    def _apply_journal(self, store: Store) -> int:
        """Read the pool's next batch of store and evict events, which later explain cache misses, and return how many were read.

        If the pool's event log has overflowed, skip to its end and return the maximum batch size, so that the caller polls again
        at once.
        """
        start = self._position
        end = start + _EVENTS_PER_STEP
        while self._position < end:
            self._explain_values(self._position)
            step_end = min(end, self._unexplained[0].position) if self._unexplained else end
            columns = store.ask(partial(_read_journal, self._position, step_end))
            if columns is None:
                self._position = store.position
                return _EVENTS_PER_STEP
            keys, details = columns
            if not keys:
                break
            self._position += len(keys)
            self.misses.apply(dict(zip(keys, details, strict=True)), self._clock.now())
        return self._position - start

    def _explain_values(self, position: float) -> None:
        """Count the reasons for the misses of values up to ``position`` in the journal."""
        while self._unexplained and self._unexplained[0].position <= position:
            _, use, heads = self._unexplained.popleft()
            self._num_unexplained -= len(heads)
            for part in self.misses.explain(heads, bytes(len(heads)), self._clock.now()):
                use.blocks[part.missed] += part.blocks


def _read_journal(
    start: int, end: int, pool: BlockPool, _: float
) -> tuple[list[BlockKey], list[BlockKey | Removal | None]] | None:
    return pool.tree.journal.read_columns(start, end - start)


def _belongs_to(recorded: str, request: str) -> bool:
    """Return whether the ID ``recorded`` is ``request``, one of its attempts, or vLLM's internal ID for it."""
    if request in (recorded, recorded.rpartition("-")[0]):
        return True
    # Ignore the random suffix that vLLM adds to a request ID. The router's /admin API may show the decode instance's ID, whose
    # suffix differs from the prefill instance's.
    ours = _VLLM_INTERNAL_ID.fullmatch(recorded)
    theirs = _VLLM_INTERNAL_ID.fullmatch(request)
    if ours and theirs and ours[1] == theirs[1]:
        return True
    start = recorded.find(request)
    return start >= 0 and bool(
        _VLLM_PREFIX.fullmatch(recorded[:start]) and _VLLM_SUFFIX.fullmatch(recorded[start + len(request) :])
    )
