"""A block pool in which the sidecar, and not the engine, allocates and caches the blocks.

It holds stored KV, model weights, or the KV cache of kvferry's own reference inference engine.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from kvferry.clock import SystemClock
from kvferry.common.protocol.client_salts import is_client_salt
from kvferry.control import OpenGrant
from kvferry.errors import PeerUnavailableError, Stage, Where
from kvferry.handoff import Grant
from kvferry.keys import NAMED_SALT, NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.blocks.deletions import Deletions
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.kvstore.daemon.tiers.costs import Backlog, CostModel, ReadCounters
from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.kvstore.pool.key_links import KeyLinks
from kvferry.node import NodeInfo, NodeState, NodeStatus
from kvferry.stored import Reuse
from kvferry.types import BlockId, OwnerId, Pin, Role, is_probe, request_of

if TYPE_CHECKING:  # The object tier needs an optional package, so it is not imported at run time.
    from kvferry.kvstore.daemon.tiers.objects import ObjectTier

__all__ = ["CachePool", "PrefetchOutcome"]

_READER_POLL_SECONDS = 0.01
_MAX_CLIENT_SALTS = 16


class PrefetchOutcome(Enum):
    """How a Prefetch call ended. The values are metric labels."""

    RESTORED = "restored"
    CACHED = "cached"
    MISSED = "missed"
    SKIPPED = "skipped"
    ABORTED = "aborted"


@dataclass(eq=False, kw_only=True)
class CachePool(BasePool):
    """A pool of KV blocks that the sidecar manages as a prefix cache, with optional disk and object store tiers.

    A sidecar's first pool has this class even if the engine manages the blocks itself. It then only transfers them and caches
    nothing.

    Attributes:
        open_tiers: Opens the pool's disk tier and object store tier.
        replicas: The number of hot prefixes that the pool has copied to peers.
    """

    open_tiers: Callable[[CachePool], tuple[DiskTier | None, ObjectTier | None]] = lambda pool: (None, None)
    max_retention_seconds: float = 24 * 3600.0
    order: Order = field(default_factory=lambda: Order(SystemClock()))

    def __post_init__(self) -> None:
        super().__post_init__()
        self.costs = CostModel()
        self.reads = ReadCounters()
        self.backlogs: WeakValueDictionary[str, Backlog] = WeakValueDictionary()
        self.replicas = 0
        self.prefetches = dict.fromkeys(PrefetchOutcome, 0)
        self.links = KeyLinks(self._is_stored)
        self._deletions = Deletions()
        self._client_salts: tuple[str, ...] = ()
        self._next_salt = ""  # The salt of an SGLang instance's current weights, until it stores a block.
        self.gate = Gate(self.state, self.order)
        self.disk: DiskTier | None
        self.disk, self.objects = self.open_tiers(self)
        self.gate.disk = self.disk
        # The sidecar checks the pools in this list for data that clients have since overwritten or deleted. Join the list last,
        # so that a pool whose disk or object tier fails to open is not left in it.
        self.order.pools.append(self.gate)

    def describe(self) -> NodeInfo:
        # Routers send gRPC requests to the ``worker`` in a directory entry. An engine that allocates its own blocks, such as
        # vLLM, does not serve those, so it is listed in the entry's ``engine`` field instead.
        worker = attached if (attached := self.worker_or_none) and not attached.gives_blocks else None
        if worker is None and self._has_blocks_to_migrate():
            worker = self.last_worker  # A successor accepts blocks only from a node that names their model.
        return replace(super().describe(), worker=worker, key_salt=self.links.salt)

    def _has_blocks_to_migrate(self) -> bool:
        is_store = self.last_worker is not None and self.last_worker.role is Role.STORE
        return is_store and self.lifecycle.state is NodeState.DRAINING and self.generation_or_none is not None

    def status(self) -> NodeStatus:
        store = self.store_or_none
        return replace(
            super().status(),
            predicted_hit_ratios=store.ask(lambda pool, _: pool.predictor.predict()) if store else (),
            disk=self.disk.use() if self.disk else None,
            disk_error=self.disk.describe_failure() if self.disk else "",
            objects=self.objects.use() if self.objects else None,
            reads=self.reads.counts(),
            replicas=self.replicas,
            reuse=Reuse(self.lookups.num_prompt_blocks, tuple(self.lookups.num_hit_blocks), self.costs.get_measured()),
            key_salt=self.links.salt,
            client_salts=(self._next_salt, *self._client_salts) if self._next_salt else self._client_salts,
            former_worker=None if self.session_or_none or self.is_engine_managed else self.last_worker,
        )

    def note_salt(self, salt: str) -> None:
        """Remember the salt that a client hashes into its block keys, so that operators can look up its prompts by token IDs."""
        if salt.startswith(NAMED_SALT):
            self._next_salt = salt
        elif salt not in self._client_salts and is_client_salt(salt):
            self._client_salts = (salt, *self._client_salts)[:_MAX_CLIENT_SALTS]

    def note_write_salt(self, salt: str) -> None:
        """Remember the salt of the latest write, which replaces one that an engine has only announced."""
        self.note_salt(salt)
        self.links.salt = salt
        self._next_salt = ""

    def count_lookup(self, owner: OwnerId, keys: Sequence[BlockKey]) -> None:
        """Count a lookup toward the hit ratios that are predicted for other pool sizes.

        Call this before its blocks are acquired or restored.
        """
        if keys and not is_probe(request_of(owner)):
            self.generation.store.ask(lambda pool, _: pool.count_lookup(keys))
            self.note_use(keys)

    def note_use(self, keys: Sequence[BlockKey]) -> None:
        """Note that a prefix was read or extended, so that its objects in the bucket are renewed before they expire."""
        if self.objects is not None:
            self.objects.note_use(keys)

    def open_grant(self, request: OpenGrant, *, counts: bool = True) -> Grant:
        """Allocate blocks for a prompt, and allow one peer to write them. Raises PeerUnavailableError during a drain."""
        self._require_not_draining(Stage.GRANT)
        self.require_allocator(engine=False)
        grant = self.generation.store.open_grant(request, prefills_here=self.worker.role.prefills, counts=counts)
        self._sweep_within(request.timeout_seconds)
        return grant

    def lease(
        self,
        owner: OwnerId,
        keys: Sequence[BlockKey],
        seconds: float,
        namespace: Namespace = NO_NAMESPACE,
        *,
        counts: bool = True,
        extends: bool = False,
    ) -> tuple[BlockId, ...]:
        """Return the cached blocks that match a prefix of ``keys``, and protect them from eviction for ``seconds``.

        ``owner`` identifies the request or transfer that needs the blocks.
        """
        blocks = self.last_generation.store.lease(owner, keys, seconds, namespace, counts=counts, extends=extends)
        self._sweep_within(seconds)
        return blocks

    def retain(self, owner: OwnerId, seconds: float) -> None:
        """Protect the blocks of ``owner`` from eviction for ``seconds`` after their release, up to the pool's limit."""
        if allowed := min(seconds, self.max_retention_seconds):
            self.generation.store.ask(lambda pool, _: pool.retain(owner, allowed))

    def probe(self, keys: Sequence[BlockKey]) -> list[bool]:
        """Return whether each block is in memory or on an open disk."""
        disk = (self.disk.index() if self.disk else None) or ()
        found = self.last_generation.store.find(keys)
        return [block is not None or key in disk for key, block in zip(keys, found, strict=True)]

    def is_dead(self, key: BlockKey) -> bool:
        """Return whether the block under ``key`` is still in memory although its data has been replaced, deleted or erased."""
        return self.gate.is_dead(key)

    def discard(self, keys: Collection[BlockKey]) -> int:
        return self.gate.discard_all(keys)

    async def delete(self, keys: Collection[BlockKey], *, is_repeated: bool = False) -> int:
        """Remove ``keys`` and their descendants from memory and disk, and return the number of blocks removed.

        Blocks that are in use or have a hard pin stay.

        ``is_repeated`` says that the caller will retry until the blocks in use are gone too. They get no new readers meanwhile.

        Raises PeerUnavailableError if the disk is out of service, because it may serve the blocks again when it recovers.
        """
        store = self.last_generation.store
        disk = self.disk
        unreadable = keys if is_repeated else ()
        self._deletions.begin(unreadable, self.clock.now())
        try:
            num_on_disk_alone = await disk.delete(keys) if disk else 0
            num_in_memory = store.evict(keys)
            if disk and (
                num_on_disk_alone is None
                or ((num_in_memory or any(map(disk.may_have, keys))) and await disk.delete(keys) is None)
            ):
                why = disk.describe_failure() or "the sidecar is stopping"
                where = Where(peer=str(self.address))
                raise PeerUnavailableError("blocks may still be on disk", where=where, why=why, hint="Retry.")
        finally:
            self._end_deletions(store, unreadable)
        return num_in_memory + (num_on_disk_alone or 0)

    async def retire_head(self, head: BlockKey) -> None:
        """Invalidate a stored value that a client is about to overwrite, by removing its first block from memory and disk.

        ``head`` is that block's key. The removal waits for reads of the block to finish. Raises PeerUnavailableError if a disk
        directory that may have the block is not writable.
        """
        store = self.generation.store
        disk = self.disk
        try:
            while (is_in_memory := store.count_prefix((head,))) or (disk and disk.may_have(head)):
                self._deletions.begin((head,), self.clock.now())
                if disk and not is_in_memory:
                    await disk.erase(head)
                elif not store.evict((head,)):
                    self._end_deletions(store, (head,))
                    await asyncio.sleep(_READER_POLL_SECONDS)
        finally:
            self._end_deletions(store, (head,))

    def is_being_deleted(self, key: BlockKey) -> bool:
        """Return whether a lookup that starts at ``key`` must miss, because that block is being deleted.

        The result is False while the client that wrote the block still holds it, so that this client can read it back.
        """
        if not self._deletions.is_pending(key, self.clock.now()):
            return False
        block = self.generation.store.ask(lambda pool, _: pool.stored().get(key))
        return block is None or block.writer is None

    def omit_being_deleted(self, keys: Sequence[BlockKey]) -> Sequence[BlockKey]:
        return keys if self._deletions.is_empty else [key for key in keys if not self.is_being_deleted(key)]

    def _end_deletions(self, store: Store, keys: Collection[BlockKey]) -> None:
        """Stop hiding ``keys`` from lookups, now that an attempt to delete their blocks has ended.

        Blocks that could not be deleted because they are in use stay hidden, so that new readers do not delay the next attempt.
        """
        stored = store.ask(lambda pool, _: pool.stored())
        waiting = {key for key in keys if key in stored and stored[key].pin is not Pin.HARD}
        self._deletions.end(key for key in keys if key not in waiting)
        if waiting:
            self._deletions.begin(waiting, self.clock.now())

    def _is_stored(self, key: BlockKey) -> bool:
        store = self.store_or_none
        index = self.disk.index() if self.disk else None
        return key in (index or ()) or (store is not None and store.find((key,)) != (None,))
