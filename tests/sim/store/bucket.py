"""An object store with the limits of real services, which is also slow, fails, damages objects and expires them."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from functools import partial
from random import Random
from types import SimpleNamespace

import obstore
from obstore.exceptions import GenericError, PermissionDeniedError

from tests.sim.store.plan import EPOCH_SECONDS

LIMITS = {"versioning": 0.15, "generations": 0.3, "one_write_per_second": 0.4, "unsorted": 0.15, "denied_versions": 0.1}
"""The odds that a bucket has each property. With "generations", objects have version IDs even without versioning, as on GCS."""

FAULTS = ("denied_reads", "locks", "throttling", "broken_listings", "lost_responses", "full")


class _Listing:
    """What ``obstore.list`` returns. Each page is a request."""

    def __init__(self, fetch_page):
        self._fetch_page = fetch_page
        self._last = None

    def __aiter__(self):
        return self

    async def __anext__(self):
        if not (page := await self._fetch_page(self._last)):
            raise StopAsyncIteration
        self._last = page[-1]["path"]
        return page

    async def collect_async(self):
        return await self._fetch_page(None, is_whole=True)


class ObjectStore:
    """Replaces ``obstore``. A request takes up to ``max_seconds``.

    Attributes:
        objects: The content of each name.
        versions: The content of each noncurrent version, by name and ID.
        faults: Those of FAULTS that are in effect.
    """

    __version__ = obstore.__version__

    def __init__(self, loop, random, seed):
        self.objects = {}
        self.versions = {}
        self.damaged = set()
        self._loop = loop
        self._random = random
        self._seed = seed
        own_random = Random(f"bucket {seed}")
        self.limits = {name for name, odds in LIMITS.items() if own_random.random() < odds}
        self._page_objects = own_random.choice((2, 3, 256))
        self._written_at = {}
        self.repair()

    def repair(self):
        self.is_failing = False
        self.faults = set()
        self.max_seconds = 0.02

    def draw_faults(self):
        self.faults = set(self._random.sample(FAULTS, self._random.choice((0, 1, 1, 2, 3))))

    def damage(self):
        for name, data in self.objects.items():
            if self._random.random() < 0.8:
                at = self._random.randrange(len(data))
                self.objects[name] = data[:at] + bytes([data[at] ^ 4]) + data[at + 1 :]
                self.damaged.add(name)

    def expire_oldest(self):
        if self.objects:
            self._retire(min(self.objects, key=self._written_at.get))

    async def head_async(self, _, name):
        await self._respond()
        if self._afflicts("denied_reads", name):
            raise PermissionDeniedError("403 Forbidden")
        return self._describe(name)

    async def get_async(self, _, name, options=None):
        options = options or {}
        if "version" in options:
            return await self._head_version(name, options["version"])
        meta = await self.head_async(_, name)
        start, end = options.get("range", (0, None))
        return SimpleNamespace(meta=meta, bytes_async=partial(asyncio.sleep, 0, self.objects[name][start:end]))

    async def get_range_async(self, _, name, start, end):
        await self.head_async(_, name)
        return self.objects[name][start:end]

    async def put_async(self, _, name, parts, **__):
        await self._respond()
        if "full" in self.faults or (name in self.objects and self._afflicts("locks", name)):
            raise PermissionDeniedError("403 Forbidden")
        if "one_write_per_second" in self.limits and name in self.objects and self._loop.time() < self._written_at[name] + 1:
            raise GenericError("status code: 429 Too Many Requests")
        self._retire(name)
        self.objects[name] = b"".join(parts)
        self._written_at[name] = self._loop.time()
        self.damaged.discard(name)
        self._fail_sometimes("lost_responses")

    async def delete_async(self, _, name):
        await self._respond()
        if self._afflicts("locks", name):
            raise GenericError(f"DeleteObjects request failed for key {name} (code: AccessDenied)")
        self._retire(name)
        self._fail_sometimes("lost_responses")

    def list(self, _, prefix=None, offset=None, **__):
        return _Listing(partial(self._fetch_page, prefix, offset or ""))

    async def list_with_delimiter_async(self, _):
        found = await self._fetch_page(None, "", None, is_whole=True)
        folders = {each["path"].partition("/")[0] for each in found if "/" in each["path"]}
        return {"common_prefixes": sorted(folders), "objects": [each for each in found if "/" not in each["path"]]}

    async def _fetch_page(self, prefix, offset, last, *, is_whole=False):
        await self._respond()
        self._fail_sometimes("broken_listings")
        # An unsorted listing descends. Pages here are so short that a random order could pass for a sorted one.
        descends = "unsorted" in self.limits
        names = [name for name in self.objects if name > offset and (not prefix or name.startswith(f"{prefix}/"))]
        if last is not None:
            names = [name for name in names if (name < last if descends else name > last)]
        names.sort(reverse=descends)
        return [self._describe(name) | {"version": None} for name in names[: None if is_whole else self._page_objects]]

    async def _head_version(self, name, version):
        await self._respond()
        if {"versioning", "denied_versions"} <= self.limits:
            raise PermissionDeniedError("403 Forbidden")
        if (name, version) not in self.versions and self._describe(name)["version"] != version:
            raise FileNotFoundError(name)

    async def _respond(self):
        await asyncio.sleep(self.max_seconds * self._random.random())
        if self.is_failing:
            raise GenericError("503 Service Unavailable")
        self._fail_sometimes("throttling")

    def _fail_sometimes(self, fault):
        if fault in self.faults and self._random.random() < 0.35:
            raise GenericError("503 Service Unavailable")

    def _afflicts(self, fault, name):
        return fault in self.faults and "/" in name and Random(f"{self._seed} {fault} {name}").random() < 0.3

    def is_protected(self, name):
        """Return whether a fault keeps an erase from reading or deleting this object."""
        return self._afflicts("denied_reads", name) or self._afflicts("locks", name)

    def _retire(self, name):
        if name in self.objects and "versioning" in self.limits:
            self.versions[name, self._describe(name)["version"]] = self.objects[name]
        self.objects.pop(name, None)

    def _describe(self, name):
        if name not in self.objects:
            raise FileNotFoundError(name)
        written_at = self._written_at[name]
        modified = datetime.fromtimestamp(int(EPOCH_SECONDS + written_at), UTC)
        version = str(written_at) if self.limits & {"versioning", "generations"} else None
        return {"path": name, "size": len(self.objects[name]), "last_modified": modified, "version": version}
