"""A client whose values follow Mooncake's rules: the first put wins, and a read or a later put protects a value for a time."""

from __future__ import annotations

import hashlib
import json
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from kvferry.keys import BlockKey
from kvferry.kvstore.order.messages import MAX_KEPT
from kvferry.kvstore.value_heads import MARKER_BYTES, mark_head
from kvferry.workers.client import Client
from kvferry.workers.client.operations import Keys
from kvferry.workers.client.sidecar.jobs import Job
from kvferry.workers.client.spec import KVSpec
from kvferry.workers.client.store.values import Parts
from kvferry.workers.mooncake.settings import VERSIONS

__all__ = ["MooncakeClient"]

_LEASE_SECONDS = 10.0  # A read protects a value for this long, as Mooncake's master does by default.
_CLEAR_SECONDS = 600.0


class MooncakeClient(Client):
    """Stores the values of one Mooncake tenant in a namespace. Their keys carry a marker, so other clients do not see them."""

    def __init__(self, address: str, tenant: str, *, mooncake_version: str = VERSIONS[-1], **options: Any) -> None:
        super().__init__(None, address, **options)
        self.follows_0_3_13 = mooncake_version == "0.3.13"
        self._values.are_immutable = True
        self._scope = hashlib.sha256(json.dumps(["mooncake", self._namespace, tenant]).encode()).digest()
        self._lock = threading.Lock()
        # This has the time at which each leased value was last read, oldest first.
        self._read_at: OrderedDict[BlockKey, float] = OrderedDict()

    def add(self, values: Mapping[str, Parts]) -> None:
        """Store each value, unless its key already has one, which is then leased."""
        keys = list(values)
        heads = self._hash_heads(keys)
        aliases = self._hash_aliases(keys)
        work = partial(self._values.put_parts, heads, list(values.values()), "", 0.0, keeps_old=True, aliases=aliases)
        kept = Job(self._jobs, "put", work, None).result()
        if not self.follows_0_3_13:
            self._lease(kept, [True] * len(kept))

    def read(self, key: str) -> bytes | None:
        """Return a value, and lease it."""
        return self.read_batch([key])[0]

    def read_batch(self, keys: Keys) -> list[bytes | None]:
        """Return each value, and lease it."""
        values = self.get_values(keys)
        self._lease(self._hash_heads(keys), values)
        return values

    def read_into(self, keys: Keys, outs: Sequence[Parts], fits: Callable[[int, int], bool]) -> list[int | None]:
        """Return the result of :meth:`Values.get_parts`, and lease the values."""
        heads = self._hash_heads(keys)
        sizes = Job(self._jobs, "get", partial(self._values.get_parts, heads, outs, fits), None).result()
        self._lease(heads, sizes)
        return sizes

    def find(self, keys: Keys) -> list[int | None]:
        """Return each value's size, and lease it. The sidecar also retains it, because engines count on the read that follows."""
        heads = self._hash_heads(keys)
        sizes = Job(self._jobs, "lookup", partial(self._values.lookup, heads, _LEASE_SECONDS), None).result()
        self._lease(heads, sizes)
        return sizes

    def remove(self, key: str, *, keeps_leased: bool) -> bool | None:
        """Delete a value, and return whether the sidecar had it. Return None if a lease still protects it."""
        [head] = self._hash_heads([key])
        with self._lock:
            self._expire_leases()
            if keeps_leased and head in self._read_at:
                return None
            self._read_at.pop(head, None)
        return self.delete_value(key)

    def clear(self, *, keeps_leased: bool) -> tuple[int, bool]:
        """Remove this tenant's values from the fleet. Return how many this sidecar had, and False, as no peer has any left."""
        with self._lock:
            self._expire_leases()
            if not keeps_leased:
                self._read_at.clear()
            kept = list(self._read_at)[-MAX_KEPT:]
        work = partial(self._values.remove_all, self._scope[:MARKER_BYTES], kept)
        return Job(self._jobs, "remove_all", work, _CLEAR_SECONDS).result(), False

    def _hash_for(self, spec: KVSpec, keys: Keys) -> list[BlockKey]:
        scoped = [self._scope + head for head in super()._hash_for(spec, keys)]
        return [mark_head(head, self._scope[:MARKER_BYTES]) for head in super()._hash_for(spec, scoped)]

    def _lease(self, heads: Sequence[BlockKey], results: Sequence[object]) -> None:
        with self._lock:
            self._expire_leases()
            now = time.monotonic()
            for head, result in zip(heads, results, strict=True):
                self._read_at.pop(head, None)
                if result is not None:
                    self._read_at[head] = now

    def _expire_leases(self) -> None:
        while self._read_at and next(iter(self._read_at.values())) <= time.monotonic() - _LEASE_SECONDS:
            self._read_at.popitem(last=False)
