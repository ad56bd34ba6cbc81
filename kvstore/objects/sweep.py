"""Finds and deletes a bucket's erased objects. It touches only names of the form that sidecars write."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from typing import TypeVar

from kvferry.keys import Fingerprint
from kvferry.kvstore.disk.records import NO_TENANT
from kvferry.kvstore.objects.bucket import Bucket, ObjectInfo
from kvferry.kvstore.objects.runs import RUN_BLOCKS, TRAILER_BYTES, Origin, read_keys, read_origin
from kvferry.kvstore.order.floors import Scope
from kvferry.kvstore.order.stamps import SECOND
from kvferry.kvstore.value_heads import VALUES_MODEL

T = TypeVar("T")

_FOLDER = re.compile(r"[0-9a-f]{16}-[0-9a-f]{16}")
_NAME = re.compile(rf"{_FOLDER.pattern}(/[0-9a-f]{{12}})?/[0-9a-f]{{32}}(\.short|\.tail\d+)?")
_MAX_REQUESTS = 64
# The margin for comparing an object's modification time with an erase's, because object stores round it to seconds.
_CLOCK_MARGIN = 2 * SECOND


class BucketSweep:
    """Deletes the objects in a bucket that erase requests cover. Its methods raise KvferryError if the store fails.

    Args:
        floors: Maps each scope to erase, such as a tenant, to a timestamp. The scope's older objects are deleted.
        on_erased: Called for each deleted object with its model's weights digest, its tenant ID and its number of blocks. The
            tenant ID is None if the object was deleted without being read.

    Attributes:
        left: Counts the blocks that the scan saw and kept. The key is (weights digest, whether their tenant is known).
    """

    def __init__(self, bucket: Bucket, floors: Mapping[Scope, int], on_erased: Callable[[str, int | None, int], None]) -> None:
        self.left: Counter[tuple[str, bool]] = Counter()
        self._bucket = bucket
        self._floors = floors
        self._on_erased = on_erased

    async def sweep_all(self, clock_lead: int | None) -> None:
        """Scan the whole bucket and delete the objects that were written before their tenant or model was erased.

        Erases are dated by the sidecars' clock, but modification times come from the object store's. ``clock_lead`` is how far
        the sidecars' clock can be ahead, in nanoseconds, or None if that is unknown.
        """
        for folder in filter(_FOLDER.fullmatch, await self._bucket.list_folders()):
            if any(scope.weights in ("", _get_weights(folder)) for scope in self._floors):
                await self._visit_folder(folder, partial(self._visit, clock_lead=clock_lead))
            else:
                self.left[_get_weights(folder), True] += len(await self._list_first_page(folder)) * RUN_BLOCKS

    async def sweep_names(self, names: Sequence[str]) -> None:
        async def visit(name: str) -> None:
            if (found := await self._bucket.inspect(name)) is not None:
                await self._visit(found, None)

        await run_each(visit, names)

    async def remove_values(self, other_folders: set[str]) -> None:
        """Delete all objects that hold clients' key-value data (values) instead of KV.

        Only earlier kvferry releases upload those.

        Folders that hold no values are added to ``other_folders``, and skipped from then on.
        """
        for folder in filter(_FOLDER.fullmatch, await self._bucket.list_folders()):
            if folder in other_folders:
                continue
            sample = await self._list_first_page(folder)
            if any(map(_holds_value, sample)):
                await self._visit_folder(folder, self._remove)
            elif sample:
                other_folders.add(folder)

    def find_stamp(self, name: str, tenant: int | None) -> int:
        """Return the cutoff timestamp for the bucket's object ``name``, which must be deleted if it was written earlier.

        The cutoff comes from the latest request to erase data that covers ``tenant`` and the object's model, and is 0 if there is
        none. If ``tenant`` is None, only requests that cover all tenants count.
        """
        weights = _get_weights(name)
        scopes = (Scope(), Scope(tenant), Scope(None, weights), Scope(tenant, weights))
        return max(self._floors.get(scope, 0) for scope in scopes)

    async def _list_first_page(self, folder: str) -> list[ObjectInfo]:
        async with aclosing(self._bucket.list_pages(folder)) as pages:
            return await anext(pages, None) or []

    async def _visit_folder(self, folder: str, visit: Callable[[ObjectInfo], Awaitable[None]]) -> None:
        async with aclosing(self._bucket.list_pages(folder)) as pages:
            async for page in pages:
                await run_each(visit, [found for found in page if _NAME.fullmatch(found.name)])

    async def _visit(self, found: ObjectInfo, clock_lead: int | None) -> None:
        # To decide whether an erase covers this object, compute the latest time at which it can have been written, on the
        # sidecars' clock. If all tenants were erased after that time, the object can be deleted unread. Otherwise the uploader's
        # timestamp inside the object decides. It is capped at this time, in case the uploader's clock was ahead.
        written_by = float("inf") if clock_lead is None else int(found.modified_at * SECOND) + clock_lead + _CLOCK_MARGIN
        # An erase reports how many blocks it deleted. An object with no dot in its name always has RUN_BLOCKS blocks. Any other
        # may have fewer, so its count must be downloaded from the metadata at its end.
        is_full_run = "." not in found.name
        if is_full_run and written_by < self.find_stamp(found.name, None):
            await self._remove(found)
            return
        trailer = await self._bucket.read_end(found, TRAILER_BYTES)
        if trailer is None:
            return
        origin = read_origin(trailer)
        num_blocks = RUN_BLOCKS if is_full_run else len(read_keys(trailer))
        if min(origin.stamp, written_by) < self.find_stamp(found.name, origin.tenant):
            await self._remove(found, origin.tenant, num_blocks)
        else:
            self.left[_get_weights(found.name), origin.tenant != NO_TENANT] += num_blocks

    async def _remove(self, found: ObjectInfo, tenant: int | None = None, num_blocks: int = RUN_BLOCKS) -> None:
        await self._bucket.remove(found.name)
        self._on_erased(_get_weights(found.name), tenant, num_blocks)


async def fetch_origin(bucket: Bucket, found: ObjectInfo) -> Origin | None:
    """Download the tenant ID and timestamp that are recorded at the end of an object, or return None if the object is gone."""
    trailer = await bucket.read_end(found, TRAILER_BYTES)
    return None if trailer is None else read_origin(trailer)


async def run_each(request: Callable[[T], Awaitable[None]], items: Sequence[T]) -> None:
    """Await ``request(item)`` for all items, in concurrent batches.

    If a call fails, its batch is completed, the later batches are skipped, and the error is raised.
    """
    for first in range(0, len(items), _MAX_REQUESTS):
        for error in await asyncio.gather(*map(request, items[first : first + _MAX_REQUESTS]), return_exceptions=True):
            if error is not None:
                raise error


def _get_weights(name: str) -> str:
    return name.partition("-")[0]


def _holds_value(found: ObjectInfo) -> bool:
    """Return whether a bucket object holds opaque values that a client has put, instead of a model's KV cache.

    An object's name includes a hash that identifies its model. Opaque values use a placeholder model that depends only on the
    block size, so the hash to expect can be computed from the object's size.
    """
    block_bytes = (found.nbytes - TRAILER_BYTES) // RUN_BLOCKS
    return Fingerprint(f"{VALUES_MODEL}{block_bytes}", "", "uint8").digest() == _get_weights(found.name)
