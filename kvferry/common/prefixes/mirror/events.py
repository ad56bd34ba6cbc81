"""Applies the KV events of vLLM or SGLang to a :class:`BlockTree`.

An event is a dictionary, as engines publish it. Pure (no I/O).
"""

from __future__ import annotations

import math
import zlib
from array import array
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import numpy.typing as npt

from kvferry.common.prefixes.mirror.tree import BlockTree, Segment
from kvferry.common.prefixes.prefix_hashes import hash_blocks, shorten_hash
from kvferry.common.protocol.cache_runs import UNKNOWN_SALT, digest_salt

KvEvent = Mapping[str, Any]

# Routers normally get one hash per cached block. If the engine's blocks have a single token, as SGLang's do by default, that
# would be a hash per token, so routers get only one for every this many tokens.
_SINGLE_TOKEN_STRIDE = 16
_FULL_ATTENTION = ("full_attention", "mla_attention", "sink_full_attention")


class EventReader:
    """Mirrors the cached blocks of one KV cache group of one data-parallel rank, from the engine's KV events.

    Args:
        has_copies: Whether the engine can cache a block twice, and reports each copy. vLLM does; SGLang's radix tree cannot.
        group: The group to mirror. The default is the first full-attention group, because the events of others omit blocks.

    Attributes:
        tree: The mirrored blocks. It is replaced with a new object whenever all blocks are dropped.
        page_tokens: The engine's block size in tokens, or 0 until it has stored a block.
        is_complete: Whether the mirror has missed no block since the cache was last empty, and knows each block's whole prefix.
        cleared_at: When the engine last dropped all blocks.
        removed_at: When the engine last evicted any block.
    """

    def __init__(self, *, has_copies: bool, group: int | None = None) -> None:
        self.tree = BlockTree()
        self.page_tokens = 0
        self.is_complete = True
        self.cleared_at = -math.inf
        self.removed_at = -math.inf
        self._has_copies = has_copies
        self._group = group
        self._has_all_events = True

    @property
    def block_tokens(self) -> int:
        """The number of tokens that each hash sent to routers covers."""
        return self.page_tokens * self.tree.stride

    def clear(self, *, is_complete: bool) -> None:
        """Empty this copy of the engine's prefix cache index. Set ``is_complete`` if the engine's cache is known to be empty."""
        self.tree = BlockTree(_SINGLE_TOKEN_STRIDE if self.page_tokens == 1 else 1)
        self.is_complete = is_complete
        self._has_all_events = is_complete

    def apply(self, events: Iterable[KvEvent], now: float) -> None:
        removed: list[int | bytes] = []  # Removals are batched, because vLLM sends a separate event for each block.
        for event in events:
            kind = event["type"]
            if kind == "BlockRemoved":
                # `removed_at` is the time of the engine's latest eviction of any kind, so set it before filtering out the tiers
                # and KV cache groups that are not mirrored.
                self.removed_at = now
                if self._follows(event):
                    removed += event["block_hashes"]
            elif kind == "AllBlocksCleared":
                if self.tree.num_blocks:
                    self.cleared_at = now
                self.clear(is_complete=True)
            elif kind == "BlockStored" and self._follows(event):
                self._remove(removed)
                removed = []
                self._store(event, now)
        self._remove(removed)

    def _follows(self, event: KvEvent) -> bool:
        # Ignore the events of offloading tiers. Engines call their own cache "GPU" on every kind of device.
        if event.get("medium") not in ("GPU", None):
            return False
        group = event.get("group_idx") or 0
        if self._group is None and event.get("kv_cache_spec_kind") in _FULL_ATTENTION:
            self._group = group
            # This event shows which KV cache group has full attention, and only that group is mirrored. Group 0 was assumed so
            # far. If it is another group, forget the block size learned from group 0, because the two can differ.
            if group:
                self.page_tokens = 0
        return group == (self._group or 0)

    def _remove(self, engine_hashes: Sequence[int | bytes]) -> None:
        if engine_hashes:
            self.tree.remove(_pack_names(engine_hashes))

    def _store(self, event: KvEvent, now: float) -> None:
        size = event["block_size"]
        if size < max(self.page_tokens, 1):  # An event for less than a whole block is ignored.
            return
        if size > self.page_tokens:
            self.page_tokens = size
            self.clear(is_complete=self._has_all_events)
        tokens = _read_tokens(event)
        # Skip an event that does not have one hash per block of tokens, because it is unknown which tokens each hash belongs to.
        # Events of sliding-window layers can omit blocks in this way.
        if len(tokens) // size != len(event["block_hashes"]):
            self.is_complete = False
            return
        new = Segment(_pack_names(event["block_hashes"]), b"", depth=0, salt_digest=0, stored_at=now)
        parent = None if event["parent_block_hash"] is None else shorten_hash(event["parent_block_hash"])
        seed: int | tuple[str, ...] | None
        if parent is None:
            seed, salt = _read_scope(event)
            new.salt_digest = self._digest_salt(salt)
        elif (previous := self.tree.split_after(parent)) is not None:
            seed = previous.get_hash(-1)
            new.depth = previous.depth + len(previous)
            new.salt_digest = previous.salt_digest
        else:
            self.is_complete = False
            seed = self._seed_orphan(tokens)
            new.salt_digest = UNKNOWN_SALT
        if seed is not None:
            new.hashes = array("q", hash_blocks(seed, tokens, size)).tobytes()
            self.tree.store(parent, new, counts_copies=self._is_copy(event))

    def _digest_salt(self, salt: str) -> int:
        return digest_salt(salt)

    def _seed_orphan(self, tokens: npt.NDArray[np.uint32]) -> tuple[str, ...] | None:
        """Return a substitute parent hash for newly cached blocks whose parent is unknown, or None to ignore those blocks.

        A block's prefix hash cannot be computed without its parent's. Subclasses may override this to track such blocks anyway.
        """
        return None

    def _is_copy(self, event: KvEvent) -> bool:
        """Return whether a block-stored ``event`` for a known block means a second cached copy, and not a repeated report."""
        return self._has_copies


def _pack_names(engine_hashes: Sequence[Any]) -> bytes:
    for code in "Qq":  # Try both 64-bit integer types, because vLLM's block hashes are unsigned and SGLang's are signed.
        with suppress(OverflowError, TypeError):
            return array(code, engine_hashes).tobytes()
    return array("Q", map(shorten_hash, engine_hashes)).tobytes()


def _read_scope(event: KvEvent) -> tuple[tuple[str, ...], str]:
    """Return the values that seed a prompt's chained block hashes, such as its LoRA adapter, and the prompt's cache salt.

    vLLM reports the adapter's name, media and salt in the first block's ``extra_keys``. SGLang uses separate event fields.
    """
    named = [event[name] for name in ("lora_name", "cache_salt") if event.get(name)]
    extra_keys = (event.get("extra_keys") or [None])[0] or named
    salts = [each for each in extra_keys[bool(event.get("lora_name")) :] if isinstance(each, str)]
    return tuple(map(str, extra_keys)), salts[-1] if salts else ""


def _read_tokens(event: KvEvent) -> npt.NDArray[np.uint32]:
    """Return the token IDs of an engine's block-stored event, from which the routers' block hashes are computed.

    All images have the same placeholder tokens. To give different images different hashes, the first token of a block with media
    is replaced with a digest of the media's identifiers.
    """
    ids = event["token_ids"]
    # With EAGLE, SGLang reports pairs of a token and its successor. Only the first of each pair is hashed.
    if len(ids) and isinstance(ids[0], list | tuple):
        ids = [pair[0] for pair in ids]
    tokens = np.frombuffer(array("q", ids), np.int64).astype(np.uint32)
    extra_keys = event.get("extra_keys") or ()
    if any(extra_keys):
        for start, keys in zip(range(0, len(tokens), event["block_size"]), extra_keys, strict=False):
            if media := [each for each in keys or () if not isinstance(each, str)]:
                tokens[start] = zlib.crc32(repr(media).encode())
    return tokens
