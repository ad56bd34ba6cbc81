"""Downloads a single rank's objects. It needs the optional obstore package, and remains a method of the tier by alias."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Sequence

from kvferry.common.logs import shown
from kvferry.errors import KvferryError
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.tiers import objects
from kvferry.kvstore.daemon.tiers.objects import ObjectTier
from kvferry.kvstore.objects.bucket import BucketOperation
from kvferry.kvstore.objects.runs import is_intact, name_of
from kvferry.transfer.regions import Bytes

log = logging.getLogger(__name__)


async def read_run(self: ObjectTier, folder: str, keys: Sequence[BlockKey], block_bytes: int, started: float) -> Bytes | None:
    """Download and verify an object in ``folder``, which has another KV layout than this pool, such as a single rank's.

    Return None if the object is missing or corrupt, or the read times out. A corrupt object is not deleted.
    """
    name = name_of(folder, keys)
    seconds = started + objects._READ_SECONDS - self.clock.now()
    with contextlib.suppress(KvferryError):  # A bucket error counts as a miss. The bucket client has logged it.
        data = await self.bucket.read(name, seconds) if seconds > 0 and self.bucket.works(BucketOperation.READ) else None
        if data is None or await self._threads.run(lambda: is_intact(data, keys, block_bytes)):
            return data
        log.warning("skipping a corrupt object: %s", shown(name=name))
    return None
