"""The blocking and asyncio clients."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager

from kvferry.common.backports import Self
from kvferry.common.waiting import shield
from kvferry.types import DevicePath
from kvferry.workers.client.handoff.paged_cache import PagedCache
from kvferry.workers.client.memory.arrays import Array
from kvferry.workers.client.memory.tensors import KV, Integers
from kvferry.workers.client.operations import BaseClient, Engine, Keys
from kvferry.workers.client.weights import Weights


class Client(BaseClient):
    """A blocking client that stores KV and byte values, hands KV to peers and distributes model weights. It is thread-safe.

    Failed operations raise KvferryError. A failed device-to-device receive raises BlocksHeldError instead, for as long as the
    transfer can still write its destination blocks.
    """

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Abort all operations and detach from the sidecar. If this client started the sidecar, the sidecar exits.

        This does not wait for a failed device-to-device receive, which may therefore still write the cache afterwards.
        """
        self._close_and_wait()

    def put(self, tokens: Integers, kv: KV, *, retention_seconds: float = 0.0, timeout: float | None = None) -> int:
        """Store the full blocks of ``kv``, all or none, and return the number of tokens in them.

        ``kv`` is ``[layers, 2, len(tokens), heads, head_dim]`` with any strides, or a list of (K, V) pairs. Here and in the other
        reads and writes, ``retention_seconds`` protects the blocks from eviction for that long, within the sidecar's quota for
        retained blocks.
        """
        return self._copy_tokens(tokens, kv, retention_seconds, timeout, put=True).result()

    def get(self, tokens: Integers, *, retention_seconds: float = 0.0, timeout: float | None = None) -> Array:
        """Return the KV of the longest stored prefix as ``[layers, 2, n, heads, head_dim]``. On a miss, ``n`` is 0.

        The result is in host memory. It is a tensor of the framework of the spec's dtype, or of torch if numpy lacks the type.
        """
        return self._get(tokens, retention_seconds, timeout).result()

    def get_into(self, tokens: Integers, out: KV, *, retention_seconds: float = 0.0, timeout: float | None = None) -> int:
        """Copy the KV of the longest stored prefix of ``tokens`` to the start of ``out``, and return its length in tokens.

        ``out`` is ``[layers, 2, len(tokens), heads, head_dim]`` with any strides, or a list of (K, V) pairs.
        """
        return self._copy_tokens(tokens, out, retention_seconds, timeout, put=False).result()

    def lookup(self, tokens: Integers, *, timeout: float | None = None) -> int:
        """Return the length of the longest stored prefix, after prefetching it from disk, peers or the object store."""
        _, keys = self._hash_tokens(tokens)
        return self._lookup_here(keys, timeout) * self.spec.block_tokens

    def put_blocks(
        self,
        keys: Keys,
        cache: KV,
        blocks: Integers | None = None,
        *,
        retention_seconds: float = 0.0,
        timeout: float | None = None,
    ) -> int:
        """Store one block per key, all or none, and return their number. A key must always stand for the same content.

        ``cache`` is ``[layers, 2, num_blocks, block_tokens, heads, head_dim]``. A head-major spec has ``heads`` before
        ``block_tokens``. ``blocks`` has the ID of each key's block in ``cache``, and defaults to all blocks in order.
        """
        return self._copy_blocks(keys, cache, blocks, retention_seconds, timeout, put=True).result()

    def get_blocks(
        self,
        keys: Keys,
        cache: KV,
        blocks: Integers | None = None,
        *,
        retention_seconds: float = 0.0,
        timeout: float | None = None,
    ) -> int:
        """Copy stored blocks into ``cache``, up to the first missing key, and return their number."""
        return self._copy_blocks(keys, cache, blocks, retention_seconds, timeout, put=False).result()

    def lookup_blocks(self, keys: Keys, *, timeout: float | None = None) -> int:
        """Return the number of keys before the first missing one, after prefetching their blocks."""
        _, space = self._get_store()
        return self._lookup_here(space.hash_names(keys), timeout)

    def shares_store(self, *, timeout: float | None = None) -> bool:
        """Return whether this client shares its store pool with other ranks, so that one rank's put serves them all.

        The call waits until the sidecar is up.
        """
        return self._shares_store(timeout).result()

    def put_value(self, key: str | bytes, value: object, *, retention_seconds: float = 0.0, timeout: float | None = None) -> None:
        """Store a bytes-like object or a contiguous host tensor, in place of the key's earlier value."""
        self._put_values([key], [value], retention_seconds, timeout).result()

    def put_values(
        self, keys: Keys, values: Sequence[object], *, retention_seconds: float = 0.0, timeout: float | None = None
    ) -> None:
        """Store several values. After an error, each key has its old value, its new value or none."""
        self._put_values(keys, values, retention_seconds, timeout).result()

    def get_value(self, key: str | bytes, *, retention_seconds: float = 0.0, timeout: float | None = None) -> bytes | None:
        """Return the bytes stored under ``key``, or None if the value is missing or incomplete."""
        return self._get_values([key], retention_seconds, timeout).result()[0]

    def get_values(self, keys: Keys, *, retention_seconds: float = 0.0, timeout: float | None = None) -> list[bytes | None]:
        """Return the bytes stored under each key, with None for a value that is missing or incomplete."""
        return self._get_values(keys, retention_seconds, timeout).result()

    def get_value_into(
        self, key: str | bytes, out: object, *, retention_seconds: float = 0.0, timeout: float | None = None
    ) -> int | None:
        """Copy a stored value to the start of ``out``, which must fit it. Return its size in bytes, or None on a miss."""
        return self._get_values_into([key], [out], retention_seconds, timeout).result()[0]

    def get_values_into(
        self, keys: Keys, outs: Sequence[object], *, retention_seconds: float = 0.0, timeout: float | None = None
    ) -> list[int | None]:
        """Copy each key's value to the start of its buffer in ``outs``. Return the sizes in bytes, with None for a miss."""
        return self._get_values_into(keys, outs, retention_seconds, timeout).result()

    def lookup_value(self, key: str | bytes, *, timeout: float | None = None) -> int | None:
        """Return the size in bytes of the data that :meth:`put_value` stored under ``key``, or None on a miss.

        If the data is on disk or on a peer, this also prefetches it into the sidecar's memory.
        """
        return self._lookup_values([key], timeout).result()[0]

    def lookup_values(self, keys: Keys, *, timeout: float | None = None) -> list[int | None]:
        """Return the size in bytes of the byte string stored under each key, or None for a miss.

        Those that are on disk or on a peer are also prefetched into the sidecar's memory.
        """
        return self._lookup_values(keys, timeout).result()

    def delete_value(self, key: str | bytes, *, timeout: float | None = None) -> bool:
        """Remove a value from every reachable sidecar. Return whether this sidecar had any of it."""
        return self._delete_values([key], timeout).result()[0]

    def delete_values(self, keys: Keys, *, timeout: float | None = None) -> list[bool]:
        """Delete the key-value entries ``keys`` from the memory and disk of every reachable sidecar.

        Return for each key whether this sidecar had stored its value, even in part.
        """
        return self._delete_values(keys, timeout).result()

    def register(
        self,
        cache: KV,
        *,
        staging_bytes: int | str = "1GiB",
        device_path: DevicePath | str = "staged",
        engine: Engine | None = None,
        timeout: float | None = None,
    ) -> PagedCache:
        """Prepare a paged KV cache for hand-offs, which by default pass through ``staging_bytes`` of host memory.

        ``cache`` is ``[layers, 2, num_blocks, block_tokens, heads, head_dim]``, with ``heads`` before ``block_tokens`` if the
        spec is head-major. If its arrays differ in shape or in their block tables, pass a list of :class:`CacheGroup`.

        With the ``device_path`` "rdma" or "nixl", KV moves directly from cache to cache, and this method raises ConfigError if
        that path cannot serve the cache. "auto" takes the fastest working path. A failed direct receive raises BlocksHeldError
        while its blocks can still be written.
        """
        return self._register(cache, staging_bytes, device_path, engine or Engine(), timeout).result()

    def publish_weights(self, version: str, state_dict: Mapping[str, Array], *, timeout: float | None = None) -> str:
        """Copy ``state_dict`` to the sidecar, and return the handle with which other clients fetch it."""
        return self._publish_weights(version, state_dict, timeout).result()

    def fetch_weights(self, handle: str, state_dict: Mapping[str, Array], *, timeout: float | None = None) -> str:
        """Overwrite all tensors of ``state_dict`` or none, and adopt the published version as :attr:`weight_version`.

        Returns a handle with which further clients fetch from this sidecar, which takes load off the publisher.
        """
        return self._fetch_weights(handle, state_dict, timeout).result()

    @contextmanager
    def open_weights(self, handle: str, *, timeout: float | None = None) -> Iterator[Weights]:
        """Fetch the model weights that were published as ``handle``, and yield them without copying them into a state dict.

        Use this in a loader that shards or converts the weights itself.
        """
        with self._open_weights(handle, timeout) as job:
            yield job.result()


class AsyncClient(BaseClient):
    """The methods of :class:`Client` as coroutines. A cancelled call returns once it has stopped accessing its tensors."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        await shield(asyncio.wrap_future(self._close()))

    async def put(self, tokens: Integers, kv: KV, *, retention_seconds: float = 0.0, timeout: float | None = None) -> int:
        return await self._copy_tokens(tokens, kv, retention_seconds, timeout, put=True)

    async def get(self, tokens: Integers, *, retention_seconds: float = 0.0, timeout: float | None = None) -> Array:
        return await self._get(tokens, retention_seconds, timeout)

    async def get_into(self, tokens: Integers, out: KV, *, retention_seconds: float = 0.0, timeout: float | None = None) -> int:
        return await self._copy_tokens(tokens, out, retention_seconds, timeout, put=False)

    async def lookup(self, tokens: Integers, *, timeout: float | None = None) -> int:
        return await self._lookup(tokens, timeout)

    async def put_blocks(
        self,
        keys: Keys,
        cache: KV,
        blocks: Integers | None = None,
        *,
        retention_seconds: float = 0.0,
        timeout: float | None = None,
    ) -> int:
        return await self._copy_blocks(keys, cache, blocks, retention_seconds, timeout, put=True)

    async def get_blocks(
        self,
        keys: Keys,
        cache: KV,
        blocks: Integers | None = None,
        *,
        retention_seconds: float = 0.0,
        timeout: float | None = None,
    ) -> int:
        return await self._copy_blocks(keys, cache, blocks, retention_seconds, timeout, put=False)

    async def lookup_blocks(self, keys: Keys, *, timeout: float | None = None) -> int:
        return await self._lookup_blocks(keys, timeout)

    async def shares_store(self, *, timeout: float | None = None) -> bool:
        return await self._shares_store(timeout)

    async def put_value(
        self, key: str | bytes, value: object, *, retention_seconds: float = 0.0, timeout: float | None = None
    ) -> None:
        await self._put_values([key], [value], retention_seconds, timeout)

    async def put_values(
        self, keys: Keys, values: Sequence[object], *, retention_seconds: float = 0.0, timeout: float | None = None
    ) -> None:
        await self._put_values(keys, values, retention_seconds, timeout)

    async def get_value(self, key: str | bytes, *, retention_seconds: float = 0.0, timeout: float | None = None) -> bytes | None:
        return (await self._get_values([key], retention_seconds, timeout))[0]

    async def get_values(self, keys: Keys, *, retention_seconds: float = 0.0, timeout: float | None = None) -> list[bytes | None]:
        return await self._get_values(keys, retention_seconds, timeout)

    async def get_value_into(
        self, key: str | bytes, out: object, *, retention_seconds: float = 0.0, timeout: float | None = None
    ) -> int | None:
        return (await self._get_values_into([key], [out], retention_seconds, timeout))[0]

    async def get_values_into(
        self, keys: Keys, outs: Sequence[object], *, retention_seconds: float = 0.0, timeout: float | None = None
    ) -> list[int | None]:
        return await self._get_values_into(keys, outs, retention_seconds, timeout)

    async def lookup_value(self, key: str | bytes, *, timeout: float | None = None) -> int | None:
        return (await self._lookup_values([key], timeout))[0]

    async def lookup_values(self, keys: Keys, *, timeout: float | None = None) -> list[int | None]:
        return await self._lookup_values(keys, timeout)

    async def delete_value(self, key: str | bytes, *, timeout: float | None = None) -> bool:
        return (await self._delete_values([key], timeout))[0]

    async def delete_values(self, keys: Keys, *, timeout: float | None = None) -> list[bool]:
        return await self._delete_values(keys, timeout)

    async def register(
        self,
        cache: KV,
        *,
        staging_bytes: int | str = "1GiB",
        device_path: DevicePath | str = "staged",
        engine: Engine | None = None,
        timeout: float | None = None,
    ) -> PagedCache:
        return await self._register(cache, staging_bytes, device_path, engine or Engine(), timeout)

    async def publish_weights(self, version: str, state_dict: Mapping[str, Array], *, timeout: float | None = None) -> str:
        return await self._publish_weights(version, state_dict, timeout)

    async def fetch_weights(self, handle: str, state_dict: Mapping[str, Array], *, timeout: float | None = None) -> str:
        return await self._fetch_weights(handle, state_dict, timeout)

    @asynccontextmanager
    async def open_weights(self, handle: str, *, timeout: float | None = None) -> AsyncIterator[Weights]:
        with self._open_weights(handle, timeout) as job:
            yield await job
