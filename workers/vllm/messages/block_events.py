"""Tracks stored blocks for vLLM's KV events, which cache-aware routers consume. Pure (no I/O).

The store uses kvferry's block keys, while events use vLLM's block hashes, so the client of each store pool maps one to the other.
An engine's ranks can use several pools, and the scheduler reports a block as stored only while every pool has it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from kvferry.keys import BlockKey, Namespace

# When all blocks of a store are retracted at once, each engine step gets at most this many of their events. The scheduler takes a
# few milliseconds to publish them, whereas the millions of a full store would stall it for seconds.
MAX_RETRACTED = 1024


@dataclass(frozen=True, slots=True)
class StoredBlock:
    """The event that a KV block was stored.

    Attributes:
        name: vLLM's hash of the block.
        parent: The hash of the previous block, or None for a prompt's first block.
        next_tokens: With speculative decoding, the draft model's KV in a block can depend on tokens that follow the block. These
            are those tokens.
    """

    name: bytes
    parent: bytes | None
    token_ids: tuple[int, ...]
    namespace: Namespace
    next_tokens: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class EvictedBlock:
    """The block with the vLLM hash ``name`` was evicted."""

    name: bytes


Change = StoredBlock | EvictedBlock


def list_stored_blocks(
    names: Sequence[bytes], token_ids: tuple[int, ...], size: int, namespace: Namespace
) -> tuple[StoredBlock, ...]:
    """Return the KV events that report a prompt's blocks of ``size`` tokens as stored.

    ``names`` are vLLM's hashes of the prompt's leading blocks. Later blocks, which have no hash, get no event.
    """
    return tuple(describe_block(names, token_ids, size, namespace, index) for index in range(len(names)))


def describe_block(
    names: Sequence[bytes], token_ids: Sequence[int], size: int, namespace: Namespace, index: int, lookahead: int = 0
) -> StoredBlock:
    """Return the event that reports a prompt's block ``index`` as stored. ``names`` are vLLM's hashes of the prompt's blocks."""
    parent = names[index - 1] if index else None
    end = (index + 1) * size
    return StoredBlock(
        names[index], parent, tuple(token_ids[end - size : end]), namespace, tuple(token_ids[end : end + lookahead])
    )


class RankBlockTracker:
    """Maps the block keys in one store pool to vLLM's block hashes, and queues an event for each stored or evicted block."""

    def __init__(self) -> None:
        self._names: dict[BlockKey, bytes] = {}
        self._lost: list[dict[BlockKey, bytes]] = []  # Earlier values of _names, whose eviction events are still to be taken.
        self._changes: list[Change] = []

    def find_untracked(self, keys: Sequence[BlockKey], first: int, end: int) -> list[int]:
        """Return the indices in [first, end) of the keys that have not been reported as stored yet."""
        names = self._names
        return [index for index in range(first, end) if keys[index] not in names]

    def stored(self, keys: Iterable[BlockKey], blocks: Iterable[StoredBlock]) -> None:
        """Record that the store pool has the blocks with ``keys``, and queue an event for each that was not known yet."""
        # The zip is not strict, because if KV events are disabled, ``blocks`` is empty although ``keys`` is not.
        for key, block in zip(keys, blocks, strict=False):
            if key not in self._names:
                self._changes += [EvictedBlock(names.pop(key)) for names in self._lost if key in names]
                self._names[key] = block.name
                self._changes.append(block)

    def evicted(self, keys: Iterable[BlockKey], held: Collection[BlockKey]) -> None:
        """Queue the KV events that report the store's eviction of the blocks ``keys``.

        Keys in ``held``, which requests currently lease, are skipped. Leased blocks cannot be evicted, so the sidecar's notice
        for such a key is outdated, and the block has been stored again since.
        """
        for key in keys:
            if key in self._names and key not in held:
                self._changes.append(EvictedBlock(self._names.pop(key)))

    def lost(self, held: Iterable[BlockKey] = ()) -> None:
        """Treat all blocks as evicted, because the store's contents are unknown. Those that requests lease (``held``) remain."""
        names = self._names
        self._names = {key: names.pop(key) for key in held if key in names}
        self._lost.append(names)

    @property
    def keys(self) -> tuple[BlockKey, ...]:
        """The store keys of the blocks that KV events have reported as stored, and not yet as evicted."""
        return tuple(self._names)

    def take(self) -> tuple[Change, ...]:
        """Return and clear the queued events of stored and evicted blocks, oldest first.

        After :meth:`lost`, more remain for as long as this returns at least ``MAX_RETRACTED``.
        """
        changes = self._changes
        self._changes = []
        for names in self._lost:
            while names and len(changes) < MAX_RETRACTED:
                _, name = names.popitem()
                changes.append(EvictedBlock(name))
        self._lost = [names for names in self._lost if names]
        return tuple(changes)


class EventAggregator:
    """Combines the block events of an engine's store pools, so that a block counts as stored only while all pools have it.

    ``ranks`` is the number of pools.
    """

    def __init__(self, ranks: int) -> None:
        self._ranks = ranks
        self._stored: Counter[bytes] = Counter()  # The number of store pools that have each block, by vLLM's block hash.
        self._changes: list[Change] = []
        self._is_closed = False

    def follow(self, changes: Iterable[Change]) -> None:
        """Apply the blocks that one of the engine's KV store pools has stored or evicted.

        A block counts as stored only while all pools have it. So a vLLM KV event is queued when the last pool stores it, and when
        the first pool then evicts it.
        """
        for change in () if self._is_closed else changes:
            before = self._stored[change.name]
            self._stored[change.name] += 1 if isinstance(change, StoredBlock) else -1
            if self._ranks in (before, self._stored[change.name]):
                self._changes.append(change)
            if not self._stored[change.name]:
                del self._stored[change.name]

    @property
    def is_retracting(self) -> bool:
        """Whether :meth:`end` has left blocks whose eviction events are still to be taken."""
        return self._is_closed and bool(self._stored)

    def end(self) -> None:
        """Retract every block that was published as stored, and ignore all later events from the pools."""
        self._is_closed = True

    def take(self, later: Iterable[Change] = ()) -> tuple[Change, ...]:
        """Return and clear the events to publish, oldest first.

        After :meth:`end`, each call retracts up to ``MAX_RETRACTED`` blocks. It also retracts those that appear in ``later``, the
        events that the caller will publish next, so that no old eviction follows a block's return to the store.
        """
        changes = self._changes
        self._changes = []
        if self._is_closed:
            counts = [self._stored.popitem() for _ in range(min(MAX_RETRACTED, len(self._stored)))]
            counts.reverse()
            counts += [(change.name, self._stored.pop(change.name)) for change in later if change.name in self._stored]
            changes += [EvictedBlock(name) for name, count in counts if count == self._ranks]
        return tuple(changes)
