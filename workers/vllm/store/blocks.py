"""Keeps track of the engine's blocks that are to be written to the store. Pure (no I/O)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from kvferry.types import BlockId
from kvferry.workers.vllm.compat.types import BlockPool, KVCacheBlock


class Noted(NamedTuple):
    """A block that waits to be stored, with its hash in vLLM's prefix cache at the time it was queued.

    A changed hash shows that vLLM has reused the block. If a block has no hash, the connector takes a reference on it instead.
    """

    block: KVCacheBlock
    hash: object


class _NotedBlocks(Sequence[Noted]):
    """The KV blocks that wait to be written to the store, with the prefix cache hash that each had when it was queued.

    They are kept as two parallel lists, and a :class:`Noted` pair is created only on access. That saves time for long prompts, of
    which the store usually lacks only the last few blocks.
    """

    def __init__(self, blocks: list[KVCacheBlock], hashes: list[object]) -> None:
        self.blocks = blocks
        self.hashes = hashes

    def __len__(self) -> int:
        return len(self.blocks)

    def __getitem__(self, index: int | slice) -> Any:
        if isinstance(index, slice):
            return list(map(Noted, self.blocks[index], self.hashes[index]))
        return Noted(self.blocks[index], self.hashes[index])


def _list_held(noted: Iterable[Noted]) -> list[KVCacheBlock]:
    pairs = zip(noted.blocks, noted.hashes, strict=True) if isinstance(noted, _NotedBlocks) else noted
    return [block for block, hash_ in pairs if hash_ is None]


class EngineBlocks:
    """Takes references on the blocks of vLLM's ``pool``, so that they are not reused while being written to the KV store.

    While a block only waits for the store to allocate room, it normally gets no reference, so that running requests can have its
    memory. Its prefix cache hash is recorded instead: if that is unchanged when the write starts, so is its content. A waiting
    block without a hash does get a reference.
    """

    def __init__(self, pool: BlockPool) -> None:
        self._pool = pool
        self.num_held = 0

    def get(self, table: Sequence[int], position: int) -> KVCacheBlock | None:
        """Return the KV block at ``position`` in a request's block table, or None if it is missing or is vLLM's null block."""
        block = self._pool.blocks[table[position]] if position < len(table) else None
        return None if block is None or block.is_null else block

    def get_all(self, ids: Iterable[int]) -> list[KVCacheBlock | None]:
        """Return vLLM's blocks with these IDs, and None for each that has left its sliding window."""
        return [None if block.is_null else block for block in map(self._pool.blocks.__getitem__, ids)]

    def find_cached(self, hashes: Sequence[object], num_tokens: int, group: int) -> KVCacheBlock | None:
        """Look up in vLLM's prefix cache the block that ends a request's first ``num_tokens`` tokens. Return None on a miss.

        ``hashes`` are the request's block hashes, and ``group`` is the index of the KV cache group.
        """
        count, rest = divmod(num_tokens, self._pool.hash_block_size)
        found = self._pool.get_cached_block(hashes[count - 1], [group]) if not rest and 0 < count <= len(hashes) else None
        return found[0] if found else None

    def note(self, blocks: Iterable[KVCacheBlock | None]) -> Sequence[Noted]:
        """Remember the hashes of GPU blocks that wait to be stored, to detect if vLLM overwrites them in the meantime.

        A block without a hash cannot be checked that way, so a reference keeps it allocated instead. The caller must drop these
        references by passing the result to :meth:`claim` or :meth:`forget`.

        None in ``blocks`` stands for a block that has left the sliding window.
        """
        listed = list(blocks)
        noted = _NotedBlocks(listed, [b"" if block is None else block.block_hash for block in listed])
        self.hold(_list_held(noted))
        return noted

    def forget(self, noted: Iterable[Noted]) -> None:
        self.release(_list_held(noted))

    def claim(self, noted: Sequence[Noted], first: int) -> list[KVCacheBlock]:
        """Return the queued blocks that can still be written to the store, and take references so that vLLM cannot reuse them.

        ``noted`` is the queue that :meth:`note` returned. The result starts at its index ``first``, and ends before the first
        block that vLLM has reused meanwhile. This releases the queue's own references, so it must not be used again.
        """
        intact = []
        for block, hash_ in noted[first:]:
            if block is None or (hash_ is not None and block.block_hash != hash_):
                break
            intact.append(block)
        self.hold(intact)
        self.forget(noted)
        return intact

    def hold(self, blocks: Sequence[KVCacheBlock]) -> None:
        self._pool.touch(blocks)
        self.num_held += len(blocks)

    def release(self, blocks: Sequence[KVCacheBlock]) -> None:
        # Free the last blocks first. vLLM evicts blocks in the order in which they were freed, and should keep a prompt's start
        # longest.
        self._pool.free_blocks(reversed(blocks))
        self.num_held -= len(blocks)

    @staticmethod
    def list_ids(blocks: Iterable[KVCacheBlock]) -> tuple[BlockId, ...]:
        return tuple(block.block_id for block in blocks)
