"""Computes the keys under which each rank stored a request's blocks."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from kvferry.common.prefixes.lookahead_keys import shift_prompt, split_salt
from kvferry.common.prefixes.prompt_keys import hash_prompt
from kvferry.control import Acquire
from kvferry.keys import NAMED_SALT, BlockKey, Fingerprint, hash_names
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.node import ShardFormat

_MAX_INLINE_TOKENS = 2048  # Longer prompts are hashed on a thread, so that the event loop keeps serving hand-offs.
_MAX_INLINE_NAMES = 256
_TOKEN = np.dtype("<u4")


class Named(NamedTuple):
    """The inputs for computing block keys when a client identifies blocks by strings instead of token IDs.

    ``names`` has one string for each leading block of the request, and ``salts`` one for each rank. A rank's key for a block is a
    hash of the block's name and the rank's salt.
    """

    names: Sequence[str]
    salts: Sequence[str]


class Chains:
    """Computes the keys under which earlier kvferry releases stored a prompt's KV, separately for each tensor-parallel rank.

    A rank's keys depend on its fingerprint, which identifies the model and KV format. ``num_blocks`` is the number of leading
    blocks whose keys can be computed for every rank.
    """

    def __init__(self, request: Acquire, pool: Fingerprint, fingerprints: Collection[Fingerprint], block_tokens: int) -> None:
        self._request = request
        self._pool = pool
        self._weights, self._lookahead = split_salt(request.key_salt)
        # Block keys depend on a fingerprint of the model and KV format. These are the ranks' fingerprints for which the prompt
        # must be hashed again. The request already has the keys for the pool's fingerprint. But they cannot be reused if they
        # also hash tokens past each block's end (lookahead), because the stored per-rank keys never did.
        self._others = set(fingerprints) if self._lookahead else set(fingerprints) - {pool}
        self._block_tokens = block_tokens
        self._keys: dict[Fingerprint, Sequence[BlockKey]] = {pool: request.keys, **dict.fromkeys(self._others, ())}
        num_hashable = max(0, len(request.token_ids) // _TOKEN.itemsize - self._lookahead) // block_tokens
        self.num_blocks = min(len(request.keys), num_hashable) if self._others else len(request.keys)

    def __getitem__(self, fingerprint: Fingerprint) -> Sequence[BlockKey]:
        return self._keys[fingerprint]

    async def compute(self, fingerprint: Fingerprint, num_blocks: int) -> Sequence[BlockKey]:
        """Return the keys of the prompt's first ``num_blocks`` blocks for the rank with ``fingerprint``, hashed on demand."""
        if len(self._keys[fingerprint]) < num_blocks:
            self._keys[fingerprint] = await self._hash(fingerprint, num_blocks)
        return self._keys[fingerprint][:num_blocks]

    async def compute_all(self) -> Sequence[BlockKey]:
        """Compute and cache the per-rank block keys under which earlier kvferry releases stored this prompt's KV.

        Those keys are computed from the tokens alone, so they would find the wrong KV for a block that also depends on a LoRA
        adapter or an image. Return the blocks before the first such one, each named by its key in the current format.
        """
        keys = self._request.keys[: self.num_blocks]
        if not self._others:
            return keys
        plain = await self._hash_own(len(keys))
        keys = keys[: next((index for index, key in enumerate(keys) if key != plain[index]), len(keys))]
        for fingerprint in self._others:
            await self.compute(fingerprint, len(keys))
        return keys

    async def _hash_own(self, num_blocks: int) -> Sequence[BlockKey]:
        if self._lookahead and num_blocks:
            return await self._hash_tokens(self._pool, num_blocks, self._lookahead)
        return await self._hash(self._pool, num_blocks)

    async def _hash(self, fingerprint: Fingerprint, num_blocks: int) -> Sequence[BlockKey]:
        return await self._hash_tokens(fingerprint, num_blocks, 0)

    async def _hash_tokens(self, fingerprint: Fingerprint, num_blocks: int, lookahead: int) -> Sequence[BlockKey]:
        request = self._request
        num_tokens = num_blocks * self._block_tokens + lookahead
        tokens = np.frombuffer(request.token_ids, _TOKEN, num_tokens).astype(np.uint32, copy=False).data
        salt = [self._weights.encode()] if self._weights else []
        work = partial(hash_prompt, request.namespace, fingerprint, self._block_tokens, *shift_prompt(tokens, salt, lookahead))
        return work() if num_tokens <= _MAX_INLINE_TOKENS else await in_own_thread(work)


class NamedChains(Chains):
    """Computes the keys under which each rank stored its blocks, for a client that names blocks instead of sending tokens.

    A key is the hash of the block's name and a per-rank salt, both of which the client sends. If any rank's salt is missing or
    malformed, no keys are computed.
    """

    def __init__(self, request: Acquire, pool: Fingerprint, shards: Sequence[ShardFormat], named: Named) -> None:
        self._salts = {shard.fingerprint: salt for shard, salt in zip(shards, named.salts, strict=False)}
        self._names = named.names
        super().__init__(request, pool, self._salts, 1)
        is_valid = len(named.salts) == len(shards) and all(
            re.fullmatch(NAMED_SALT + "[0-9a-f]{64}", each) for each in named.salts
        )
        self.num_blocks = min(len(request.keys), len(named.names)) if is_valid else 0

    async def _hash(self, fingerprint: Fingerprint, num_blocks: int) -> Sequence[BlockKey]:
        if fingerprint == self._pool:
            return self._request.keys[:num_blocks]
        work = partial(hash_names, self._salts[fingerprint], self._names[:num_blocks])
        return work() if num_blocks <= _MAX_INLINE_NAMES else await in_own_thread(work)
