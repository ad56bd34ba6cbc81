"""Computes the replicas and digests that a directory must report."""

from __future__ import annotations

from kvferry.keys import BlockKey
from kvferry.kvstore.directory import InventoryDigest, Replica
from kvferry.types import NodeAddress


def located(stored: dict[NodeAddress, set[BlockKey]], chain: list[BlockKey]) -> set[Replica]:
    found = set()
    for address, keys in stored.items():
        blocks = 0
        while blocks < len(chain) and chain[blocks] in keys:
            blocks += 1
        if blocks:
            found.add(Replica(address, blocks))
    return found


def digest(keys: set[BlockKey]) -> InventoryDigest:
    xor = 0
    for key in keys:
        xor ^= int.from_bytes(key[:4], "little")
    return InventoryDigest(len(keys), xor)
