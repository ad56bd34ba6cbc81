"""Decides which sidecars may have a value, from one lookup in the directory. Pure (no I/O).

A lookup cannot show what the directory lacks, as when it has restarted or is full. So a pool also reports a *marker key*, but
only while the directory has the rest of its values. The marker is lost with them, and a pool without it may have any value.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache

from kvferry.keys import KEY_BYTES, BlockKey, Fingerprint
from kvferry.kvstore.directory.placements import Holder
from kvferry.kvstore.value_heads import VALUES_MODEL
from kvferry.node import NodeInfo
from kvferry.types import Incarnation, NodeAddress, Role


@dataclass(slots=True)
class Located:
    """What the directory has said about some values. If it could not be asked, both sets are empty.

    Attributes:
        holders: The sidecars that have reported any of the values.
        listed: The pools that have reported all of their values.
    """

    holders: set[Incarnation] = field(default_factory=set)
    listed: set[NodeAddress] = field(default_factory=set)


@lru_cache
def make_listed_key(weights: str) -> BlockKey:
    """Return the marker key of the pools whose fingerprint has the digest ``weights``."""
    return BlockKey(hashlib.blake2b(f"all values are listed: {weights}".encode(), digest_size=KEY_BYTES).digest())


def read_lookup(found: Iterable[Holder], listed_key: BlockKey) -> Located:
    located = Located()
    for holder in found:
        is_listed = listed_key in holder.keys
        if is_listed:
            located.listed.add(holder.address)
        if len(holder.keys) > is_listed:
            located.holders.add(holder.address.incarnation)
    return located


def may_share_values(pool: NodeInfo, fingerprint: Fingerprint) -> bool:
    """Return whether a pool may have values that a client can change through a pool with ``fingerprint``.

    Pools of values with different block sizes have different fingerprints, but a change in one outdates the other's copy.
    """
    if pool.worker is None:  # The directory shows what a pool holds only while a worker is attached.
        return "#store" in pool.control
    theirs = pool.worker.fingerprint
    have_only_values = theirs.model.startswith(VALUES_MODEL) and fingerprint.model.startswith(VALUES_MODEL)
    return pool.worker.role is Role.STORE and (have_only_values or theirs.model == fingerprint.model)
