"""A router's copy of one rank's prefix cache, kept as *runs*: sequences of consecutive blocks of a prompt. Pure."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence

from kvferry.common.protocol.cache_runs import HASH_BYTES, RUN_BLOCKS, Run, digest_salt
from kvferry.keys import NO_NAMESPACE, Namespace

_MAX_SALTS = 4096
_MAX_SALT_LENGTH = 256

_salts: dict[int, Namespace] = {}  # By digest, least recently used first.


def remember_salt(salt: str) -> int:
    """Return the digest of a cache salt, and let :func:`find_salt` reverse it. Engines report only digests."""
    digest = digest_salt(salt)
    if 0 < len(salt) <= _MAX_SALT_LENGTH:
        _salts[digest] = _salts.pop(digest, Namespace(salt))
        if len(_salts) > _MAX_SALTS:
            del _salts[next(iter(_salts))]
    return digest


def find_salt(digest: int) -> Namespace | None:
    return _salts.get(digest) if digest else NO_NAMESPACE


def list_hashes(run: Run) -> Sequence[int]:
    return memoryview(run.hashes).cast("q")


class CachedRuns:
    """Runs by their first hash. Lookups take the hashes of a prompt from its start.

    Attributes:
        block_tokens: The tokens per hash, or 0 if those are the engine's own blocks.
        clock_offset: Converts ``Run.stored_at`` to the router's clock.
    """

    def __init__(self) -> None:
        self.by_key: dict[int, Run] = {}
        self.block_tokens = 0
        self.clock_offset = 0.0
        self._num_bytes = 0

    def __len__(self) -> int:
        return self._num_bytes // HASH_BYTES

    def clear(self) -> None:
        self.by_key.clear()
        self.clock_offset = 0.0
        self._num_bytes = 0

    def update(self, changes: Mapping[int, Run | None]) -> None:
        for key, run in changes.items():
            if (old := self.by_key.get(key)) is not None:
                self._num_bytes -= len(old.hashes)
            if run is not None and run.hashes and len(run.hashes) % HASH_BYTES == 0:
                self.by_key[key] = run
                self._num_bytes += len(run.hashes)
            elif old is not None:
                del self.by_key[key]

    def count_leading(self, hashes: Sequence[int], start: int = 0) -> int:
        """Return the number of leading blocks that are cached, given that the first ``start`` are."""
        position = start
        while position < len(hashes) and (run := self.by_key.get(hashes[position])) is not None:
            position += _count_common(run, hashes, position)
        return position

    def estimate_leading(self, hashes: Sequence[int], guess: int = 0) -> int:
        """Like :meth:`count_leading`, but in logarithmic time, or in constant time if the result is near ``guess``.

        The result is too high if the prefix has a hole, which is rare, because engines evict a sequence from its end.
        """
        by_key = self.by_key
        start = guess - guess % RUN_BLOCKS
        end = start + RUN_BLOCKS
        is_near = start < len(hashes) and hashes[start] in by_key and (end >= len(hashes) or hashes[end] not in by_key)
        if not is_near:
            borders = range(RUN_BLOCKS, len(hashes), RUN_BLOCKS)
            start = RUN_BLOCKS * bisect_left(borders, True, key=lambda border: hashes[border] not in by_key)
        return self.count_leading(hashes, start)

    def walk(self, hashes: Sequence[int]) -> Iterator[tuple[int, int]]:
        """Yield the key of each run that a prompt's cached prefix passes through, and the number of its blocks in that run."""
        position = 0
        while position < len(hashes) and (run := self.by_key.get(hashes[position])) is not None:
            num_common = _count_common(run, hashes, position)
            yield hashes[position], num_common
            position += num_common

    def find_run(self, block: int) -> Run | None:
        """Return the run that contains ``block``, at any position. This may scan all runs."""
        packed = (block % (1 << 64)).to_bytes(HASH_BYTES, "little")
        return self.by_key.get(block) or next((run for run in self.by_key.values() if packed in run.hashes), None)


def _count_common(run: Run, hashes: Sequence[int], start: int) -> int:
    """Return how many blocks from ``start`` are in the run that has the first of them."""
    cached = memoryview(run.hashes).cast("q")
    size = min(len(cached), len(hashes) - start)
    if cached[size - 1] == hashes[start + size - 1]:
        return size
    return bisect_left(range(size), True, lo=1, key=lambda index: cached[index] != hashes[start + index])
