"""Stores the blocks of one prefix cache, by both the engine's block hashes ("names") and the routers'. Pure (no I/O).

Consecutive blocks of a prompt form a *segment*. Only its first and last blocks are indexed, because engines mostly extend and
evict sequences at their ends. Finding any other block takes a scan. That happens about once per request, at the block where its
prompt diverges from an earlier one.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import groupby

import msgspec
import numpy as np

from kvferry.common.protocol.cache_runs import HASH_BYTES, RUN_BLOCKS, Run


class Segment(msgspec.Struct, gc=False, eq=False):
    """Consecutive cached blocks of a prompt, within which no other cached prompt branches off.

    Attributes:
        names: The engine's own hash of each block, packed as unsigned integers.
        hashes: The prefix hashes by which routers look these blocks up, packed as signed integers.
        depth: The number of the prompt's blocks that precede this segment.
        is_fork: Whether other segments may branch off after its last block, in which case no block may be appended to it.
    """

    names: bytes
    hashes: bytes
    depth: int
    salt_digest: int
    stored_at: float
    is_fork: bool = False

    def __len__(self) -> int:
        return len(self.names) // HASH_BYTES

    def list_names(self) -> Sequence[int]:
        return memoryview(self.names).cast("Q")

    def get_hash(self, index: int) -> int:
        return memoryview(self.hashes).cast("q")[index]

    def cut(self, start: int, end: int, *, is_fork: bool = False) -> Segment:
        part = slice(start * HASH_BYTES, end * HASH_BYTES)
        is_fork = is_fork or (self.is_fork and end == len(self))
        return Segment(self.names[part], self.hashes[part], self.depth + start, self.salt_digest, self.stored_at, is_fork)


class BlockTree:
    """The prefix tree of an engine's cached blocks, which is reported to routers for cache-aware routing.

    Routers receive only the hash of every ``stride``-th block of a prompt. The hashes along each unbranched path of the tree are
    sent together.
    """

    def __init__(self, stride: int = 1) -> None:
        self.stride = stride
        self.num_blocks = 0
        self._by_first: dict[int, Segment] = {}
        self._by_last: dict[int, Segment] = {}
        self._by_key: dict[int, Segment] = {}
        # Counts, for each prefix hash that routers know, the additional block sequences that share it, as can happen with
        # speculative decoding. Routers are told that a hash is gone only when the last such sequence is evicted.
        self._num_aliases = Counter[int]()
        self._num_copies = Counter[int]()  # Counts the extra copies that the engine has cached of each block.
        # Blocks for which the engine has reported an eviction, but which stay because it seems to have another copy.
        self._survivors: set[int] = set()
        # Blocks that the engine has evicted but that are still in the tree. Only the two ends of each block sequence are indexed,
        # and these lie in the middle. Finding them takes a scan, so they are removed in batches.
        self._unsettled: set[int] = set()
        self._changed: set[int] = set()

    @property
    def is_settled(self) -> bool:
        return not self._unsettled

    def list_keys(self) -> Iterable[int]:
        return self._by_key.keys()

    def take_changed_keys(self) -> set[int]:
        changed = self._changed
        self._changed = set()
        return changed

    def get_run(self, key: int) -> Run | None:
        segment = self._by_key.get(key)
        if segment is None:
            return None
        hashes = segment.hashes
        if self.stride > 1:
            hashes = memoryview(hashes).cast("q")[self._find_key_index(segment) :: self.stride].tobytes()
        return Run(hashes, segment.list_names()[0], segment.salt_digest, segment.stored_at)

    def find(self, name: int) -> tuple[Segment, int] | None:
        """Find a block by the engine's hash of it, ``name``.

        Return its tree node (a segment of consecutive blocks) and its index in that node, or None if it is not in the tree.
        """
        if (last := self._by_last.get(name)) is not None:
            return last, len(last) - 1
        packed = name.to_bytes(HASH_BYTES, "little")
        for segment in reversed(self._by_last.values()):
            if packed in segment.names and name in (names := array("Q", segment.names)):
                return segment, names.index(name)
        return None

    def split_after(self, name: int) -> Segment | None:
        """Split a stored sequence of blocks (a segment) after the block whose engine hash is ``name``.

        Return the segment that now ends with that block, or None if the block is not in the tree.
        """
        found = self.find(name)
        if found is None:
            return None
        segment, index = found
        if index + 1 < len(segment):
            self._unlink(segment)
            self._link(*_split(segment, index + 1))
        return self._by_last[name]

    def store(self, parent: int | None, new: Segment, *, counts_copies: bool) -> None:
        """Add the blocks in ``new`` to the tree, after the block whose engine hash is ``parent``.

        The tree stores consecutive blocks as one node, and can attach children only at a node's end. The caller must therefore
        first call :meth:`split_after` on ``parent``.
        """
        names = new.list_names()
        if self._unsettled and not self._unsettled.isdisjoint(names):
            self.settle()
        span = RUN_BLOCKS * self.stride
        start = 0
        while start < len(names):
            previous = None if parent is None else self._by_last.get(parent)
            depth = new.depth + start
            end = min(len(names), start + span - depth % span)
            if names[start] in self._by_first:
                if previous is not None:
                    previous.is_fork = True
                end = start + self._store_again(new.cut(start, end))
                if counts_copies:
                    self._num_copies.update(names[start:end])
            else:
                end = start + self._count_unknown(new.cut(start, end))
                self._append(previous if depth % span else None, new.cut(start, end))
            parent = names[end - 1]
            start = end

    def remove(self, packed: bytes) -> None:
        """Remove the blocks that the engine has evicted. ``packed`` has their 64-bit engine hashes, concatenated.

        A block that the engine has cached several times stays until each copy is removed. Finding a block in the middle of a
        cached sequence takes a scan, so its removal is deferred until :meth:`settle` is called.
        """
        names = memoryview(packed).cast("Q")
        if not (self._num_copies or self._survivors):
            names = names[: self._remove_whole_segments(packed)]
        gone = set(names)
        if copied := self._num_copies.keys() & gone:
            for name, num_removed in Counter(filter(copied.__contains__, names)).items():
                num_left = self._num_copies.pop(name) + 1 - num_removed
                if num_left > 1:
                    self._num_copies[name] = num_left - 1
                if num_left > 0:
                    gone.remove(name)
                    self._survivors.add(name)
        self._survivors -= gone
        for last in self._by_last.keys() & gone:
            self._remove_from(self._by_last[last], gone)
        self._unsettled |= gone

    def remove_survivors(self) -> None:
        """Remove the evicted blocks that were kept in the tree on the assumption that the engine had cached them twice.

        Call this if the tree holds more blocks than the engine does, which shows that the assumption was wrong.
        """
        for name in self._survivors:
            self._num_copies.pop(name, None)
        self.remove(array("Q", self._survivors).tobytes())

    def settle(self) -> None:
        """Remove the blocks that the engine has evicted from the middle of a cached sequence.

        Only the first and last blocks of a sequence are indexed, so finding any other takes a scan of the whole tree. Such
        removals are therefore collected, and done here together.
        """
        gone = self._unsettled
        if not gone:
            return
        self._unsettled = set()
        segments = list(self._by_last.values())
        packed = [each.names for each in segments]
        names = np.frombuffer(b"".join(packed), np.uint64)
        has_low_bits = np.zeros(1 << 16, np.bool_)
        has_low_bits[np.fromiter(gone, np.uint64).astype(np.uint16)] = True
        candidates = np.flatnonzero(has_low_bits[names.astype(np.uint16)])
        is_gone = np.fromiter(map(gone.__contains__, names[candidates].tolist()), np.bool_)
        ends = np.cumsum(list(map(len, packed))) // HASH_BYTES
        for index in set(np.searchsorted(ends, candidates[is_gone], side="right").tolist()):
            if self._by_first.get(segments[index].list_names()[0]) is segments[index]:
                self._remove_from(segments[index], gone)
            else:
                # An earlier removal in this loop has split this tree node, so search again for the evicted blocks that it held.
                self._unsettled = gone
        self.settle()

    def discard_unsettled(self) -> None:
        """Forget the reported evictions whose blocks have not been found yet, which saves scanning the whole tree for them.

        Use this only for an engine that evicts nothing but leaves. Leaves are indexed, so an evicted block that was not found at
        once is assumed not to be in the tree.
        """
        self._unsettled.clear()

    def _remove_whole_segments(self, packed: bytes) -> int:
        """Remove the tree nodes (segments) whose blocks were all evicted. This is a fast path for SGLang, which evicts nodes.

        ``packed`` lists the engine's hashes of the evicted blocks. Nodes are removed for as long as one matches the end of that
        list. Return how many hashes remain at its start, which the caller must remove.
        """
        names = memoryview(packed).cast("Q")
        end = len(names)
        while end and (last := self._by_last.get(names[end - 1])) and packed.endswith(last.names, 0, end * HASH_BYTES):
            self._unlink(last)
            end -= len(last)
        return end

    def _store_again(self, new: Segment) -> int:
        """Return how many leading blocks of the sequence ``new`` are already in the tree. Its first block must be.

        Also split the tree's matching sequence after the last common block, so that the rest of ``new`` can branch off there.
        """
        names = new.list_names()
        known = self._by_first[names[0]]
        num_common = len(known)
        if not new.names.startswith(known.names):
            num_common = sum(ours == theirs for ours, theirs in zip(known.list_names(), names, strict=False))
        # Routers match prompts by block hashes, each of which depends on the previous block's hash. If the previous block was
        # unknown when these blocks were first recorded, their hashes differ from the new ones, so replace them.
        if not new.hashes.startswith(known.hashes):
            self._unlink(known)
            self._link(new.cut(0, num_common, is_fork=True), known.cut(num_common, len(known)))
        elif num_common < len(known):
            self._unlink(known)
            self._link(*_split(known, num_common))
        return num_common

    def _count_unknown(self, new: Segment) -> int:
        """Return how many leading blocks of the newly cached sequence ``new`` are missing from the tree.

        That is usually all of them. But if the engine evicts the middle of a prompt, the prompt's end stays in the tree. When the
        engine recomputes the prompt and reports both parts, only the middle is missing.
        """
        names = new.list_names()
        if not self._by_first.keys().isdisjoint(names):
            names = names[: next(index for index, name in enumerate(names) if name in self._by_first)]
        first = self._find_key_index(new) + self.stride
        later = memoryview(new.hashes).cast("q")[first : len(names) : self.stride]
        if self._by_key.keys().isdisjoint(later):
            return len(names)
        return first + self.stride * next(index for index, key in enumerate(later) if key in self._by_key)

    def _append(self, previous: Segment | None, new: Segment) -> None:
        if previous is not None and not previous.is_fork and self._find_key(new) not in self._by_key:
            self._unlink(previous)
            new.names = previous.names + new.names
            new.hashes = previous.hashes + new.hashes
            new.depth = previous.depth
        self._link(new)

    def _remove_from(self, segment: Segment, gone: set[int]) -> None:
        """Remove evicted blocks from ``segment``, a sequence of consecutive blocks, splitting it where necessary.

        ``gone`` has the engine's hashes of the evicted blocks. Those found here are deleted from that set.
        """
        self._unlink(segment)
        names = list(segment.list_names())
        start = 0
        for is_gone, group in groupby(names, gone.__contains__):
            end = start + len(list(group))
            if not is_gone:
                self._link(segment.cut(start, end))
            start = end
        gone.difference_update(names)

    def _link(self, *segments: Segment) -> None:
        """Add sequences of cached blocks (segments) to the tree's lookup tables, splitting any that routers would confuse.

        Routers identify a segment by its first prefix hash. With speculative decoding, the engine can cache the same tokens
        twice, so two segments can start with the same hash, and one would hide the other. Both are then split after that hash,
        which gives each remainder a first hash of its own.
        """
        pending = list(segments)
        while pending:
            segment = pending.pop()
            if not segment.names:
                continue
            key = self._find_key(segment)
            rival = None if key is None else self._by_key.get(key)
            if rival is not None and self._extends_past_key(rival):
                self._unlink(rival)
                pending += [segment, *_split(rival, self._find_key_index(rival) + 1)]
            elif rival is not None and self._extends_past_key(segment):
                pending += _split(segment, self._find_key_index(segment) + 1)
            else:
                self._index(segment, key)

    def _index(self, segment: Segment, key: int | None) -> None:
        names = segment.list_names()
        self._by_first[names[0]] = segment
        self._by_last[names[-1]] = segment
        self.num_blocks += len(names)
        if key is None:
            return
        if key in self._by_key:
            self._num_aliases[key] += 1
            self._by_key[key].is_fork = True
            segment.is_fork = True
        else:
            self._by_key[key] = segment
            self._changed.add(key)

    def _unlink(self, segment: Segment) -> None:
        names = segment.list_names()
        del self._by_first[names[0]]
        del self._by_last[names[-1]]
        self.num_blocks -= len(names)
        key = self._find_key(segment)
        if key is None:
            return
        num_aliases = self._num_aliases.pop(key, 0)
        if num_aliases > 1:
            self._num_aliases[key] = num_aliases - 1
        elif not num_aliases:
            del self._by_key[key]
            self._changed.add(key)

    def _find_key_index(self, segment: Segment) -> int:
        return -(segment.depth + 1) % self.stride

    def _find_key(self, segment: Segment) -> int | None:
        index = self._find_key_index(segment)
        return segment.get_hash(index) if index < len(segment) else None

    def _extends_past_key(self, segment: Segment) -> bool:
        return len(segment) > self._find_key_index(segment) + 1


def _split(segment: Segment, index: int) -> tuple[Segment, Segment]:
    return segment.cut(0, index, is_fork=True), segment.cut(index, len(segment))
