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
from kvferry.workers.session.sharing import Share

__all__ = ["PartClient"]

_MAX_NAMES = 1 << 14  # This many names keep a lookup within the size limit of a control message.


class PartClient(Client):
    """Attaches to the shared pool that ``sharing`` names, with the blocks of ``spec``. Any other format in it is discarded.

    Args:
        shards: The specs with which single ranks stored the parts of these blocks. The sidecar converts their data. With None,
            ``spec`` is that of a single rank, as for a :class:`Client`.
        piece_bytes: How their blocks make up a whole one. See :class:`ShardFormat`.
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
        # The per-rank key salts are cached with the weight version for which they were derived.
        self._salts: tuple[str | None, list[str]] = None, []

    def can_write_parts(self, *, timeout: float | None = None) -> bool:
        """Wait for the sidecar, and return whether it lets several ranks write parts of one block. This opens no pool."""
        return Job(self._jobs, "can_write_parts", self._store.can_write_parts, timeout).result()

    def write(self, names: Sequence[str], blocks: Blocks, share: Share, extra: ExtraKeys | None = None) -> int:
        """Store this rank's part of a block per name, and return their number. They can be read once all parts are stored.

        With ``extra``, each name stands for its page's blocks in that pool.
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
        """Return the number of blocks before the first missing one, after copying their blocks to ``blocks``, if given.

        ``converts`` says that earlier releases may have stored these names per rank, for the sidecar to convert. ``extra`` is as
        for :meth:`write`. ``skip_objects`` leaves out the object store.
        """
        store, space = self._get_store()
        named = Named(names[:_MAX_NAMES], self._list_salts()) if converts and self._shards else None
        get_target = None if blocks is None else lambda count: (blocks, np.arange(count))
        work = partial(store.read, _derive_keys(space, names, extra), get_target, 0.0, named, skip_objects=skip_objects)
        return Job(self._jobs, "get_blocks", work, None).result()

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
