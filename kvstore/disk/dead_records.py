"""Finds the blocks on disk that a bulk deletion covers, such as the erasure of a tenant's data. Pure (no I/O).

A deletion, including a client's ``remove_all``, covers only data stored before it. Its time is therefore compared with the
``turn`` field of each block's index record, which says when the block was written to disk. For the first block of data that a
client put under its own key, ``turn`` is the time of the put instead.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from kvferry.kvstore.disk.rows import KEY, PARENT, TENANT, TURN, Mask, Rows, Slots
from kvferry.kvstore.order.floors import Floor
from kvferry.kvstore.value_heads import MARKER_BYTES

Cutoffs = Mapping[Floor, int]
"""Maps each bulk erase (a ``Floor``), such as that of one tenant's data, to a cutoff time.

The erase applies only to data that this sidecar stored before that time.
"""

# When a client stores a byte string, it can embed a tenant marker in the key of the string's first block. This mask extracts that
# marker from the key's second 64-bit word.
_MARKER_MASK = np.uint64((1 << 8 * MARKER_BYTES) - 1)


def select_erased(rows: Rows, slots: Slots, cutoffs: Cutoffs, weights: str) -> Mask:
    """Return a mask of the disk ``slots`` whose blocks must be removed because of an erase request.

    Args:
        rows: The disk index of one model, with a row for each slot.
        cutoffs: For each erase request, the timestamp before which the stored data in its scope counts as erased.
        weights: The digest that identifies the model.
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
    """Return a mask of the disk ``slots`` whose data a tenant has deleted with the key-value API's ``remove_all``.

    A value is stored as a chain of blocks, and only the first block's key identifies the tenant. Set ``is_whole`` if ``slots``
    cover all disks. A chain that lacks its first block is then known to be unreadable. It is selected too if it predates the
    deletion, because it may hold that tenant's data.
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
