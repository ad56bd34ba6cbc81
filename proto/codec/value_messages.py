"""Encodes the requests of the value calls, and decodes their responses, without a dataclass in between.

The bytes are those of the protobuf messages. A message is the concatenation of its fields, so those that rarely change are
encoded only once. An owner must be short and ASCII, and there must be at least one head.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import cast

from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore import native_pool
from kvferry.kvstore.value_batches import DeletedValues
from kvferry.proto import daemon_pb2
from kvferry.types import BlockId, OwnerId

# A key's field starts with its tag and its length.
_FIRST_FIELD_KEY = b"\x0a\x10"
_SECOND_FIELD_KEY = b"\x12\x10"
_IF_STORED = b"\x10\x01"
# The owner is the first field and the heads are the second. The others follow.
_REQUEST = b"\x0a%c%b" + _SECOND_FIELD_KEY + b"%b%b"


def write_request(owner: OwnerId, heads: Sequence[BlockKey], options: bytes = b"") -> bytes:
    """Encode a CommitValuesRequest, or with ``options``, the request that those belong to."""
    return _REQUEST % (len(owner), owner.encode(), _SECOND_FIELD_KEY.join(heads), options)


@lru_cache(maxsize=64)
def write_lease_options(namespace: Namespace, retention_seconds: float, only_sizes: bool) -> bytes:
    request = daemon_pb2.LeaseValuesRequest(namespace=namespace, retention_seconds=retention_seconds, only_sizes=only_sizes)
    return request.SerializeToString()


@lru_cache(maxsize=64)
def write_reserve_options(namespace: Namespace, sizes: tuple[int, ...], kept_seconds: float) -> bytes:
    return daemon_pb2.ReserveValuesRequest(namespace=namespace, sizes=sizes, kept_seconds=kept_seconds).SerializeToString()


def write_delete(heads: Sequence[BlockKey], *, if_stored: bool = False) -> bytes:
    keys = _FIRST_FIELD_KEY + _FIRST_FIELD_KEY.join(heads)
    return _IF_STORED + keys if if_stored else keys


def read_held(response: bytes) -> tuple[list[int], list[BlockId]]:
    """Return the sizes and the blocks in the response to a lease or a reservation."""
    if (sizes := native_pool.read_sizes(response)) is not None:
        return sizes, []
    held = daemon_pb2.LeaseValuesResponse.FromString(response)
    return held.sizes[:], cast("list[BlockId]", held.blocks[:])


def read_refused(response: bytes) -> list[BlockKey]:
    return cast("list[BlockKey]", daemon_pb2.CommitValuesResponse.FromString(response).refused[:]) if response else []


@lru_cache(maxsize=64)
def read_deleted(response: bytes) -> DeletedValues:
    deleted = daemon_pb2.DeleteValuesResponse.FromString(response)
    return DeletedValues(deleted.found, deleted.is_done)
