"""An object store that is slow, fails, damages objects and expires them."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from functools import partial
from types import SimpleNamespace

from obstore.exceptions import GenericError

from tests.sim.store.plan import EPOCH_SECONDS


class _Listing:
    """What ``obstore.list`` returns, with a single page."""

    def __init__(self, collect):
        self.collect_async = collect
        self._is_exhausted = False

    def __aiter__(self):
        return self

    async def __anext__(self):
        if self._is_exhausted:
            raise StopAsyncIteration
        self._is_exhausted = True
        return await self.collect_async()


class ObjectStore:
    """Replaces ``obstore``. ``objects`` has the content of each name, and a request takes up to ``max_seconds``."""

    def __init__(self, loop, random):
        self.objects = {}
        self.damaged = set()
        self._loop = loop
        self._random = random
        self._written_at = {}
        self.repair()

    def repair(self):
        self.is_failing = False
        self.max_seconds = 0.02

    def damage(self):
        for name, data in self.objects.items():
            if self._random.random() < 0.8:
                at = self._random.randrange(len(data))
                self.objects[name] = data[:at] + bytes([data[at] ^ 4]) + data[at + 1 :]
                self.damaged.add(name)

    def expire_oldest(self):
        if self.objects:
            del self.objects[min(self.objects, key=self._written_at.get)]

    async def head_async(self, _, name):
        await self._respond()
        return self._describe(name)

    async def get_async(self, _, name, options=None):
        meta = await self.head_async(_, name)
        start = -options["range"]["suffix"] if options else 0
        return SimpleNamespace(meta=meta, bytes_async=partial(asyncio.sleep, 0, self.objects[name][start:]))

    async def get_range_async(self, _, name, start, end):
        await self.head_async(_, name)
        return self.objects[name][start:end]

    async def put_async(self, _, name, parts, **__):
        await self._respond()
        self.objects[name] = b"".join(parts)
        self._written_at[name] = self._loop.time()
        self.damaged.discard(name)

    async def delete_async(self, _, name):
        await self._respond()
        self.objects.pop(name, None)

    def list(self, _, prefix=None, **__):
        return _Listing(partial(self._collect, prefix))

    async def list_with_delimiter_async(self, _):
        found = await self._collect(None)
        folders = {each["path"].partition("/")[0] for each in found if "/" in each["path"]}
        return {"common_prefixes": sorted(folders), "objects": [each for each in found if "/" not in each["path"]]}

    async def _collect(self, prefix):
        await self._respond()
        return [self._describe(name) for name in sorted(self.objects) if not prefix or name.startswith(f"{prefix}/")]

    async def _respond(self):
        await asyncio.sleep(self.max_seconds * self._random.random())
        if self.is_failing:
            raise GenericError("503 Service Unavailable")

    def _describe(self, name):
        if name not in self.objects:
            raise FileNotFoundError(name)
        written_at = self._written_at[name]
        modified = datetime.fromtimestamp(int(EPOCH_SECONDS + written_at), UTC)
        return {"path": name, "size": len(self.objects[name]), "last_modified": modified, "e_tag": str(written_at)}
