"""A client for ranks that share whole blocks in one store pool, where each rank copies only its own part of a block."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from kvferry.common.protocol.extra_keys import ExtraKeys
from kvferry.keys import BlockKey
from kvferry.layout import CROSS_LAYER
from kvferry.node import ShardFormat
from kvferry.workers.client.api import Client
from kvferry.workers.client.sidecar.jobs import Job
from kvferry.workers.client.spec import KeySpace, KVSpec
from kvferry.workers.client.store.blocks import Blocks, Named, StoreSession
from kvferry.workers.client.store.sharing import Sharing
from kvferry.workers.session.discarding import MAX_DISCARD_SECONDS
from kvferry.workers.session.sharing import Share

# A read can include the caller's original, unhashed keys, with which the sidecar finds blocks that earlier kvferry versions
# stored per rank. It includes at most this many, to stay within the RPC message size limit.
_MAX_NAMES = 1 << 14


class PartClient(Client):
    """A store client for ranks that share one pool, where each rank reads and writes only its own shard of every block.

    ``spec`` describes a whole block. If the pool holds blocks of another format, attaching to it discards them.

    Args:
        shards: The format of each rank's shard. The sidecar needs it to join shards that were stored separately into whole
            blocks. None means that ``spec`` describes a single rank's blocks.
        piece_bytes: If not 0, a whole block interleaves the shards, taking this many bytes from each in turn.
    """

    def __init__(
        self,
        spec: KVSpec,
        address: str | os.PathLike[str],
        *,
        namespace: str,
        local_rank: int,
        timeout: float,
        sharing: Sharing | None,
        shards: Sequence[KVSpec] | None = None,
        piece_bytes: int = 0,
    ) -> None:
        super().__init__(spec, address, namespace=namespace, local_rank=local_rank, timeout=timeout)
        if sharing is not None and shards is not None:
            formats = (ShardFormat(replace(each.layout, order=CROSS_LAYER), each.fingerprint, piece_bytes) for each in shards)
            sharing = replace(sharing, shards=tuple(formats))
        self._store = StoreSession(self._context, spec, self._namespace, replaces=True, sharing=sharing)
        self._shards = shards or ()
        # Caches (weight version, each rank's salt for hashing block keys). The salts must be derived again when the version
        # changes.
        self._salts: tuple[str | None, list[str]] = None, []

    def announce_weights(self, version: str, *, timeout: float) -> None:
        """Report the weight version of the next reads and writes to the sidecar, so that operators' searches use it at once."""
        space = KeySpace(self._store.spec, self._namespace, version)

        async def announce() -> None:
            with self._store.hold(await self._store.use(), ()) as hold:
                await hold.lease(key_salt=space.name_salt)

        Job(self._jobs, "announce_weights", announce, timeout).result()

    def write(self, names: Sequence[str], blocks: Blocks, share: Share, extra: ExtraKeys | None = None) -> int:
        """Store this rank's shard of the KV blocks that ``names`` identify, and return the number of blocks.

        A block becomes readable once all ranks have stored their shards.

        Normally each name identifies one block. Pass ``extra`` to write an auxiliary cache instead, such as sliding-window KV or
        recurrent state. Each name then identifies one page of that cache, which may span several blocks.
        """
        store, space = self._get_store()
        keys = _derive_keys(space, names, extra)
        if not share.is_writer:
            return len(keys)
        work = partial(store.put, keys, blocks, np.arange(len(keys)), space.name_salt, part=share.part, num_parts=share.num_parts)
        return Job(self._jobs, "put_blocks", work, None).result()

    def read(
        self,
        names: Sequence[str],
        blocks: Blocks | None,
        *,
        converts: bool = False,
        extra: ExtraKeys | None = None,
        skip_objects: bool = False,
    ) -> int:
        """Look up the blocks with the keys ``names``, and return how many are stored before the first missing one.

        Args:
            blocks: The buffer to copy the found blocks into, or None to only count them.
            converts: Also look for blocks that earlier kvferry versions stored per rank, which the sidecar then converts.
            extra: Selects an auxiliary cache, such as sliding-window KV. Each name is then the key of one page of that cache,
                which may take several blocks.
            skip_objects: Do not read from the object store.
        """
        store, space = self._get_store()
        named = Named(names[:_MAX_NAMES], self._list_salts()) if converts and self._shards else None
        get_target = None if blocks is None else lambda count: (blocks, np.arange(count))
        work = partial(store.read, _derive_keys(space, names, extra), get_target, 0.0, named, skip_objects=skip_objects)
        return Job(self._jobs, "get_blocks", work, None).result()

    def discard(self, names: Sequence[str], first: int) -> None:
        """Start deleting a prefix's blocks from index ``first`` on, in every tier. That waits for their readers."""
        store, space = self._get_store()
        _ = Job(self._jobs, "discard_blocks", partial(store.discard, space.hash_names(names), first), MAX_DISCARD_SECONDS)

    def _list_salts(self) -> list[str]:
        version, salts = self._salts
        if version != self.weight_version:
            version = self.weight_version
            salts = [KeySpace(each, self._namespace, version).name_salt for each in self._shards]
            self._salts = version, salts
        return salts


def _derive_keys(space: KeySpace, names: Sequence[str], extra: ExtraKeys | None) -> tuple[BlockKey, ...]:
    keys = space.hash_names(names)
    return extra.derive(keys) if extra else keys
