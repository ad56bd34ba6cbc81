"""Finds the disk records that an erase or ``remove_all`` covers. Pure (no I/O).

A record's ``turn`` is the timestamp of its write to disk. For the first block of a value (bytes under a client's own key), it is
the time at which the client put the value.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from kvferry.kvstore.disk.rows import KEY, PARENT, TENANT, TURN, Mask, Rows, Slots
from kvferry.kvstore.order.floors import Floor
from kvferry.kvstore.value_heads import MARKER_BYTES

Cutoffs = Mapping[Floor, int]
"""Maps each erase (``Floor``) to a timestamp. Data in its scope that this sidecar stored before then counts as erased."""

# The key of a client value's first block contains bytes that identify its tenant. This mask extracts them from the key's second
# 64-bit word.
_MARKER_MASK = np.uint64((1 << 8 * MARKER_BYTES) - 1)


def select_erased(rows: Rows, slots: Slots, cutoffs: Cutoffs, weights: str) -> Mask:
    """Return a mask of the disk ``slots`` whose blocks an erase covers.

    ``rows`` are the index records of one model, and ``weights`` is the digest of that model's fingerprint.
    """
    by_tenant: dict[int, int] = {}
    for_all = 0
    for floor, cutoff in cutoffs.items():
        scope = floor.scope
        if scope.marker or scope.weights not in ("", weights):
            continue
        if scope.tenant is None:
            for_all = max(for_all, cutoff)
        else:
            by_tenant[scope.tenant] = max(by_tenant.get(scope.tenant, 0), cutoff)
    limits = np.maximum(_look_up(by_tenant, rows[slots, TENANT]), np.uint64(for_all))
    is_erased: Mask = rows[slots, TURN] < limits
    return is_erased


def select_removed_values(rows: Rows, slots: Slots, cutoffs: Cutoffs, *, is_whole: bool) -> Mask:
    """Return a mask of the disk ``slots`` that hold blocks of client values which ``remove_all`` has removed.

    Only the key of a value's first block identifies its tenant, so other blocks are traced to it through their parents.
    ``is_whole`` means that ``slots`` cover every disk directory. Blocks that predate the removal and whose first block is missing
    are then selected too: they may belong to a removed value, and cannot be read anyway.
    """
    floors = {floor: cutoff for floor, cutoff in cutoffs.items() if floor.scope.marker}
    if not floors or not len(slots):
        return np.zeros(len(slots), np.bool_)
    roots = slots[_find_roots(rows[slots, KEY], rows[slots, PARENT])]
    by_marker = {int.from_bytes(floor.scope.marker, "little"): cutoff for floor, cutoff in floors.items()}
    limits = _look_up(by_marker, rows[roots, KEY + 1] & _MARKER_MASK)
    for floor in floors:
        if kept := {int.from_bytes(head[:8], "little"): stamp for head, stamp in floor.kept_heads.items()}:
            is_kept = np.isin(rows[roots, KEY], np.fromiter(kept, np.uint64))
            limits[is_kept] = _look_up(kept, rows[roots[is_kept], KEY])
    limits[rows[roots, PARENT] != 0] = max(floors.values()) if is_whole else 0
    is_removed: Mask = np.minimum(rows[slots, TURN], rows[roots, TURN]) < limits
    return is_removed


def _find_roots(keys: Rows, parents: Rows) -> Slots:
    """For each disk record, follow the parent links as far as they lead, and return the index of the record reached.

    ``keys`` and ``parents`` have only the first 64 bits of each record's own key and of its parent's.
    """
    order = np.argsort(keys)
    found = order[np.minimum(np.searchsorted(keys[order], parents), len(keys) - 1)]
    ancestors: Slots = np.where(keys[found] == parents, found, np.arange(len(keys)))
    # Pointer jumping: each step doubles the distance from a record to its known ancestor.
    for _ in range(len(keys).bit_length()):
        further = ancestors[ancestors]
        if np.array_equal(further, ancestors):
            break
        ancestors = further
    return ancestors


def _look_up(table: Mapping[int, int], keys: Rows) -> Rows:
    """Return ``table.get(key, 0)`` for each integer in the array ``keys``, without a Python loop."""
    if not table:
        return np.zeros(len(keys), np.uint64)
    known, values = np.array(sorted(table.items()), np.uint64).T
    found = np.minimum(np.searchsorted(known, keys), len(known) - 1)
    return np.where(known[found] == keys, values[found], np.uint64(0))
