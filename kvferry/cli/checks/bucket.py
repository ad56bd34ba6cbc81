"""Tries every operation that sidecars use on an object store, with test objects that it deletes again."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from kvferry.cli.checks.row import CheckState, Row, missing
from kvferry.clock import SystemClock
from kvferry.errors import KvferryError

if TYPE_CHECKING:
    from kvferry.kvstore.objects.bucket import Bucket

_STORE = "object store"
_DELETED = "deleted objects"
_CONTENT = b"kvferry doctor"
_READ_SECONDS = 30.0
_OVERWRITE_SECONDS = 1.1  # Google Cloud Storage allows one write to a name per second.
_HINT = (
    "Check that the bucket exists. On S3, grant s3:GetObject, s3:PutObject, s3:DeleteObject and s3:ListBucket, and use no "
    "retention lock."
)


def examine(url: str) -> list[Row]:
    # The imports in this module's functions need the optional obstore package, whose absence this reports.
    from kvferry.kvstore.daemon.tiers.opening import open_bucket

    try:
        return asyncio.run(_examine(open_bucket(url, SystemClock())))
    except KvferryError as error:
        return [missing(_STORE, error, needed=True)]


async def _examine(bucket: Bucket) -> list[Row]:
    if failures := await _Trial(bucket).run():
        why = f"{bucket.url} fails to {', '.join(failures)}: {next(iter(failures.values()))}"
        return [Row(_STORE, CheckState.MISSING, why, _HINT, needed=True, data={"failures": failures})]
    works = Row(_STORE, CheckState.OK, f"{bucket.url} writes, reads, lists and deletes objects", needed=True)
    return [works, await _examine_retention(bucket)]


async def _examine_retention(bucket: Bucket) -> Row:
    from kvferry.kvstore.objects.retention import describe_soft_delete, keeps_versions

    if await keeps_versions(bucket):
        return Row(_DELETED, CheckState.MISSING, "they remain as versions, so no erase can finish", "Turn versioning off.")
    if warning := describe_soft_delete(bucket):
        return Row(_DELETED, CheckState.UNKNOWN, warning)
    return Row(_DELETED, CheckState.OK, "deleting a new object leaves no version of it")


class _Trial:
    """Each step returns whether the store's response was right."""

    def __init__(self, bucket: Bucket) -> None:
        from kvferry.kvstore.objects.bucket import ObjectInfo, name_probe

        self._bucket = bucket
        self._folder = name_probe()
        self._names = [f"{self._folder}/a", f"{self._folder}/b"]
        self._first = ObjectInfo(self._names[0], len(_CONTENT), 0.0)

    async def run(self) -> dict[str, str]:
        """Return the reason for each operation that fails."""
        steps: dict[str, Callable[[], Awaitable[bool]]] = {
            "write": self._write,
            "look up": self._look_up,
            "read": self._read,
            "read a range": self._read_range,
            "list folders": self._list_folders,
            "list": self._list,
            "resume a listing": self._resume_listing,
            "overwrite": self._overwrite,
            "delete": self._delete,
        }
        failures = {}
        for name, step in steps.items():
            try:
                if not await step():
                    failures[name] = "the request was denied, or its result was wrong"
            except KvferryError as error:
                failures[name] = error.why or error.what
            if "write" in failures:
                break
        return failures

    async def _write(self) -> bool:
        for name in self._names:
            await self._bucket.write(name, [_CONTENT])
        return True

    async def _look_up(self) -> bool:
        found = await self._bucket.inspect(self._first.name, raises_if_denied=True)
        return found is not None and found.nbytes == len(_CONTENT)

    async def _read(self) -> bool:
        data = await self._bucket.read(self._first.name, _READ_SECONDS)
        return data is not None and data.tobytes() == _CONTENT

    async def _read_range(self) -> bool:
        return await self._bucket.read_end(self._first, 4) == _CONTENT[-4:]

    async def _list_folders(self) -> bool:
        return self._folder in await self._bucket.list_folders()

    async def _list(self) -> bool:
        return sorted(await self._bucket.list_names(self._folder)) == self._names

    async def _resume_listing(self) -> bool:
        names: list[str] = []
        async for page in self._bucket.list_pages(self._folder, after=self._first.name):
            names += (found.name for found in page)
        return self._names[1] in names  # A store that ignores the position only makes a scan start over.

    async def _overwrite(self) -> bool:
        await asyncio.sleep(_OVERWRITE_SECONDS)
        await self._bucket.write(self._first.name, [_CONTENT])
        return True

    async def _delete(self) -> bool:
        for name in self._names:
            await self._bucket.remove(name)
        if self._bucket.directory is not None:
            with contextlib.suppress(OSError):
                (self._bucket.directory / self._folder).rmdir()
        return await self._bucket.inspect(self._first.name) is None
