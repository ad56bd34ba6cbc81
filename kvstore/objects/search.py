"""Finds the objects that hold given blocks. A bucket has no index, so this asks for each name that such an object could have."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvferry.common.protocol.extra_keys import may_have_extras
from kvferry.common.protocol.tail_keys import may_have_tails
from kvferry.keys import BlockKey, Fingerprint
from kvferry.kvstore.objects.bucket import Bucket, ObjectInfo
from kvferry.kvstore.objects.runs import RUN_BLOCKS, count_blocks, locate_extras, name_of, name_short_run, name_tail_run
from kvferry.kvstore.objects.sweep import run_each


class FoundRun(NamedTuple):
    """An object that a search for a list of block keys has found in the bucket.

    ``name`` is the object's name, and ``end`` is the index in that list just after the object's last block.
    """

    end: int
    name: str


class BucketSearch:
    """Finds the objects that hold given KV blocks under ``folder``, the name prefix of one model and KV layout.

    Every method raises KvferryError if the object store fails.

    Attributes:
        has_batches: Whether a prefix is stored and read in batches that can start and end at any block, as SGLang does.
        has_tails: Whether a prefix may have extra objects for its sliding windows or recurrent states (tails), as with vLLM's
            hybrid models.
        has_short_runs: Whether an object may hold fewer than the usual RUN_BLOCKS blocks. This is so in both cases above.
    """

    def __init__(self, bucket: Bucket, folder: str, fingerprint: Fingerprint, block_bytes: int) -> None:
        self.has_batches = may_have_extras(fingerprint)
        self.has_tails = may_have_tails(fingerprint)
        self.has_short_runs = self.has_batches or self.has_tails
        self._bucket = bucket
        self._folder = folder
        self._block_bytes = block_bytes

    async def find_run(self, keys: Sequence[BlockKey], first: int) -> FoundRun | None:
        """Return the object that holds the block ``keys[first]`` and the most of the following ``keys``, or None.

        All possible names are checked concurrently, in one round trip.
        """
        candidates = []
        for end in range(first + 1, min(first + RUN_BLOCKS, len(keys)) + 1):
            last = keys[end - 1]
            if self.has_batches or end % RUN_BLOCKS == 0:
                candidates.append(FoundRun(end, name_of(self._folder, [last])))
            if not self.has_batches and end % RUN_BLOCKS == 0:
                break
            if end - first < RUN_BLOCKS:
                candidates.append(FoundRun(end, name_short_run(self._folder, last)))
        found = []

        async def check(run: FoundRun) -> None:
            info = await self._bucket.look_up(run.name)
            if info is not None and count_blocks(info.nbytes, self._block_bytes) >= run.end - first:
                found.append(run)

        await run_each(check, candidates)
        return max(found, default=None)

    async def find_tail(self, boundary: BlockKey, num_blocks: int) -> list[str]:
        """Return the names of the objects that hold a hybrid model's sliding-window KV or recurrent state, in token order.

        The objects may also hold an earlier snapshot of the window or state, which was uploaded with it.

        Args:
            boundary: The key of the last block of the prefix whose window or state is wanted.
            num_blocks: The size of the window or state. The result is empty if too few objects exist to hold that many blocks.
        """
        min_runs = -(-num_blocks // RUN_BLOCKS)
        num_runs = min_runs - 1
        while await self._bucket.has(name_tail_run(self._folder, boundary, num_runs)):
            num_runs += 1
        if num_runs < min_runs:
            return []
        return [name_tail_run(self._folder, boundary, index) for index in reversed(range(num_runs))]

    async def list_dependents(self, key: BlockKey) -> list[ObjectInfo]:
        """List the extra objects that the bucket stores for the end of the prefix whose last block is ``key``.

        Such an object holds either leftover blocks that are too few for a full-size object, or a hybrid model's sliding-window KV
        or recurrent state. No inference request waits for this call, so it uses a long timeout.
        """
        found: list[ObjectInfo] = []
        if self.has_batches:
            async for page in self._bucket.list_pages(locate_extras(self._folder, key)):
                found += page
        elif self.has_tails:
            while tail_run := await self._bucket.inspect(name_tail_run(self._folder, key, len(found))):
                found.append(tail_run)
            if short_run := await self._bucket.inspect(name_short_run(self._folder, key)):
                found.append(short_run)
        return found
