"""Turns a loan, the block IDs that a prefill rank lets a decode rank read, into the addresses that NIXL reads and writes.

Pure (no I/O).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec
import numpy as np

from kvferry.common.protocol.formats import order_by_token
from kvferry.errors import ProtocolError
from kvferry.handoff import PagesReady
from kvferry.layout import Layout
from kvferry.transfer.exchange.messages import Loan
from kvferry.transfer.exchange.reading import WHERE
from kvferry.transfer.plan import find_overlap, plan
from kvferry.workers.device.cache_map import CacheMap, find_addresses
from kvferry.workers.device.pages import Indices

_MAX_LENDERS = 1024


class _Description(msgspec.Struct):
    layout: str
    offsets: list[int]
    addresses: list[int]
    metadata: bytes


class _Lender(NamedTuple):
    layout: Layout
    offsets: Indices
    addresses: Indices
    metadata: bytes


class Read(NamedTuple):
    metadata: bytes
    remote: Indices
    local: Indices
    sizes: Indices
    num_pages: int


def describe_cache(cache: CacheMap, metadata: bytes) -> bytes:
    """Return the description that a decode rank needs to read ``cache`` by NIXL, including its NIXL ``metadata``."""
    description = _Description(cache.layout.to_json(), cache.pieces.offsets.tolist(), cache.addresses.tolist(), metadata)
    return msgspec.msgpack.encode(description)


class Lenders:
    """Remembers the memory maps of the prefill ranks' caches, and plans NIXL reads from them into ``cache``."""

    def __init__(self, cache: CacheMap) -> None:
        self._cache = cache
        self._known: dict[int, _Lender] = {}

    def plan_read(self, loan: Loan, blocks: Sequence[int], num_cached: int) -> Read:
        """Compute the address ranges of a NIXL read into ``blocks``, of which the first ``num_cached`` must not be written.

        ``loan`` lists the blocks that the prefill rank allows this rank to read. Raises KvferryError if it is invalid.
        """
        cache = self._cache
        ours = self._cache.layout
        lender = self._find_lender(loan)
        if not num_cached * ours.block_tokens <= loan.first < loan.end <= len(blocks) * ours.block_tokens:
            raise ProtocolError("the peer lent tokens that were not requested", where=WHERE)
        layers = find_overlap(lender.layout, ours).shard.layers
        tokens = loan.end - loan.first
        span = PagesReady(layers.start, len(layers), loan.first, tokens)
        source, target = map(order_by_token, (lender.layout, ours)) if loan.is_by_token else (lender.layout, ours)
        copies = plan(source, np.array(loan.blocks, np.int64), target, np.array(blocks, np.int64), span)
        remote = find_addresses(lender.offsets, lender.addresses, copies.src_offsets)
        local = find_addresses(cache.pieces.offsets, cache.addresses, copies.dst_offsets)
        return Read(lender.metadata, remote, local, copies.lengths, len(layers) * ours.tensors * ours.blocks_for(tokens))

    def _find_lender(self, loan: Loan) -> _Lender:
        lender = self._known.pop(loan.token, None) or _parse(loan.description)
        self._known[loan.token] = lender
        if len(self._known) > _MAX_LENDERS:
            del self._known[next(iter(self._known))]
        return lender


def _parse(description: bytes) -> _Lender:
    try:
        found = msgspec.msgpack.decode(description, type=_Description)
        offsets, addresses = np.array([found.offsets, found.addresses], np.int64)
        if not found.offsets or offsets[0] or (np.diff(offsets) <= 0).any():
            raise ValueError("its pieces are not in order")
        return _Lender(Layout.from_json(found.layout), offsets, addresses, found.metadata)
    except (msgspec.DecodeError, ValueError, OverflowError) as error:
        raise ProtocolError("the peer's cache is unknown or its description is invalid", where=WHERE, why=str(error)) from None
