"""A client whose values follow Mooncake's rules: the first put wins, and a read or a later put protects a value for a time."""

from __future__ import annotations

import hashlib
import json
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import repeat
from typing import Any

from kvferry.keys import BlockKey
from kvferry.kvstore.order.messages import MAX_KEPT
from kvferry.kvstore.value_batches import EXISTS, MISSING
from kvferry.kvstore.value_heads import MARKER_BYTES
from kvferry.workers.client import Client
from kvferry.workers.client.operations import Keys
from kvferry.workers.client.sidecar.jobs import Job
from kvferry.workers.client.sidecar.thread_channels import ThreadChannels
from kvferry.workers.client.spec import KVSpec
from kvferry.workers.client.store.blocking_calls import BlockingCalls
from kvferry.workers.client.store.value_blocks import NewValue, Parts, Take
from kvferry.workers.client.store.value_format import hash_keys, make_seed
from kvferry.workers.client.store.values import count_bytes, join_into, scatter_into
from kvferry.workers.mooncake.settings import VERSIONS

_LEASE_SECONDS = 10.0  # A read protects a value for this long, as Mooncake's master does by default.
_CLEAR_SECONDS = 600.0


class MooncakeClient(Client):
    """Stores the values of one Mooncake tenant in a namespace. Their keys carry a marker, so other clients do not see them."""

    def __init__(self, address: str, tenant: str, *, mooncake_version: str = VERSIONS[-1], **options: Any) -> None:
        super().__init__(None, address, **options)
        self.follows_0_3_13 = mooncake_version == "0.3.13"
        self._values.are_immutable = True
        self._scope = hashlib.sha256(json.dumps(["mooncake", self._namespace, tenant]).encode()).digest()
        self._marker = self._scope[:MARKER_BYTES]
        self._seed = make_seed(self._store.spec, self._namespace)
        self._outer_seed = self._seed + self._scope
        self._timeout = self._jobs.get_timeout(None)
        self._lock = threading.Lock()
        # This has the time at which each value was last read. Leases that have expired are dropped from time to time.
        self._read_at: dict[BlockKey, float] = {}
        self._pruned_at = time.monotonic()

    def add(self, values: Mapping[str, Parts]) -> None:
        """Store each value, unless its key already has one, which is then leased."""
        heads = self._hash_heads(values)
        aliases = self._hash_aliases(list(values)) if self._alias_spec else []
        parts = list(values.values())
        kept: list[BlockKey] = []
        if (channels := self._get_channels(changes=True)) is not None:
            new = self._values.list_new(channels.attachment, heads, parts, aliases)
            with BlockingCalls(channels, self._namespace, self._timeout) as calls:
                refused = calls.write(new, _LEASE_SECONDS)
                # What remains of the other keys' old values must be removed first.
                left = _list_remains(calls, new, refused) if EXISTS in refused.values() else ()
            kept += refused
            heads = []
            if left:
                heads = [value.head for value in left]
                parts = [value.parts for value in left]
                aliases = [BlockKey(value.alias) for value in left if value.alias]
                kept = list(refused.keys() - heads)
        if heads or channels is None:
            work = partial(self._values.put_parts, heads, parts, "", 0.0, keeps_old=True, aliases=aliases)
            kept += Job(self._jobs, "put", work, None).result()
        if kept and not self.follows_0_3_13:
            self._lease(kept, [0] * len(kept))

    def read(self, key: str) -> bytes | None:
        """Return a value, and lease it."""
        return self.read_batch([key])[0]

    def read_batch(self, keys: Keys) -> list[bytes | None]:
        """Return each value, and lease it."""
        heads = self._hash_heads(keys)
        values: list[bytes | None] = [None] * len(heads)
        self._read("get_values", heads, join_into(values, heads), 0.0)
        return values

    def read_into(self, keys: Keys, outs: Sequence[Parts], fits: Callable[[int, int], bool]) -> list[int | None]:
        """Lease each value, scatter it across its buffers in ``outs``, and return its size, or None on a miss.

        A value is copied only if ``fits(value size, total size of its buffers)`` is true.
        """
        heads = self._hash_heads(keys)
        take = scatter_into(outs, heads, lambda index, nbytes: fits(nbytes, count_bytes(outs[index])))
        return _mark_misses(self._read("get", heads, take, 0.0))

    def find(self, keys: Keys) -> list[int | None]:
        """Return each value's size, and lease it. The sidecar also retains it, because engines count on the read that follows."""
        return _mark_misses(self.measure(keys))

    def measure(self, keys: Keys) -> list[int]:
        """Do :meth:`find`, but return a negative number for a miss."""
        return self._read("lookup", self._hash_heads(keys), None, _LEASE_SECONDS)

    def remove(self, key: str, *, keeps_leased: bool) -> bool | None:
        """Delete a value, and return whether the sidecar or a peer had it. Return None if a lease still protects it."""
        [head] = self._hash_heads([key])
        with self._lock:
            if keeps_leased and head in self._read_at and self._read_at[head] > time.monotonic() - _LEASE_SECONDS:
                return None
            self._read_at.pop(head, None)
        # A delete hides the peers' copies, so they are looked up first. A miss is deleted too, because the directory may lag.
        if (channels := self._get_channels(changes=True)) is None:
            exists = self._look_up("remove", [head], None, 0.0) != [MISSING]
            return self.delete_value(key) or exists
        heads = (head, *self._hash_aliases([key])) if self._alias_spec else (head,)
        with BlockingCalls(channels, self._namespace, self._timeout) as calls:
            deleted = calls.delete(heads, if_stored=True)
            exists = bool(deleted.found[0])
            if not exists and not deleted.is_done:
                exists = calls.read([head], None, 0.0) != [MISSING]
                deleted = calls.delete(heads)
        if not deleted.is_done:
            self.delete_value(key)
        return exists or bool(deleted.found[0])

    def clear(self, *, keeps_leased: bool) -> tuple[int, bool]:
        """Remove this tenant's values from the fleet. Return how many this sidecar had, and False, as no peer has any left."""
        with self._lock:
            if not keeps_leased:
                self._read_at.clear()
            self._prune_leases()
            kept = sorted(self._read_at, key=self._read_at.__getitem__)[-MAX_KEPT:]
        channels = self._get_channels(changes=False)
        if channels is not None:
            with BlockingCalls(channels, self._namespace, _CLEAR_SECONDS) as calls:
                return calls.remove_all(self._marker, kept), False
        work = partial(self._values.remove_all, self._marker, kept)
        return Job(self._jobs, "remove_all", work, _CLEAR_SECONDS).result(), False

    def _read(self, what: str, heads: list[BlockKey], take: Take | None, retention: float) -> list[int]:
        """Do :meth:`_look_up`, and lease the values."""
        sizes = self._look_up(what, heads, take, retention)
        self._lease(heads, sizes)
        return sizes

    def _look_up(self, what: str, heads: list[BlockKey], take: Take | None, retention: float) -> list[int]:
        """Do :meth:`BlockingCalls.read`, on the event loop if this thread has no channel."""
        if (channels := self._get_channels(changes=False)) is None:
            found = Job(self._jobs, what, partial(self._values.read, heads, take, retention), None).result()
            return [MISSING if size is None else size for size in found]
        with BlockingCalls(channels, self._namespace, self._timeout) as calls:
            return calls.read(heads, take, retention)

    def _get_channels(self, *, changes: bool) -> ThreadChannels | None:
        """Return the channels for calls on this thread, or None if the event loop must first attach or wait for the disk."""
        channels = self._store.thread_channels
        if channels is None or not channels.is_open or (changes and not self._values.may_change(channels.attachment)):
            return None
        return channels

    def _hash_for(self, spec: KVSpec, keys: Keys) -> list[BlockKey]:
        seed = make_seed(spec, self._namespace)
        return hash_keys(seed, keys, self._marker, seed + self._scope)

    def _hash_heads(self, keys: Iterable[str | bytes]) -> list[BlockKey]:
        return hash_keys(self._seed, keys, self._marker, self._outer_seed)

    def _lease(self, heads: Sequence[BlockKey], sizes: list[int]) -> None:
        """Begin a lease for each head with a size, and end those of the missing ones."""
        with self._lock:
            now = time.monotonic()
            if not (num_missing := sizes.count(MISSING)):
                self._read_at.update(zip(heads, repeat(now)))
            elif num_missing < len(sizes) or not self._read_at.keys().isdisjoint(heads):
                for head, size in zip(heads, sizes, strict=True):
                    if size == MISSING:
                        self._read_at.pop(head, None)
                    else:
                        self._read_at[head] = now
            if now - self._pruned_at > _LEASE_SECONDS:
                self._prune_leases()

    def _prune_leases(self) -> None:
        self._pruned_at = time.monotonic()
        expired_at = self._pruned_at - _LEASE_SECONDS
        self._read_at = {head: read_at for head, read_at in self._read_at.items() if read_at > expired_at}


def _list_remains(calls: BlockingCalls, values: Sequence[NewValue], refused: Mapping[BlockKey, int]) -> list[NewValue]:
    """Return those of ``values`` whose heads exist, although the old values cannot be read."""
    existing = [value for value in values if refused.get(value.head) == EXISTS]
    sizes = calls.read([value.head for value in existing], None, 0.0)
    return [value for value, size in zip(existing, sizes, strict=True) if size == MISSING]


def _mark_misses(sizes: list[int]) -> list[int | None]:
    return [None if size == MISSING else size for size in sizes]
