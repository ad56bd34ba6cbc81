"""The validated requests of the calls for batches of values."""

from __future__ import annotations

from collections.abc import Iterable

from kvferry.keys import BlockKey
from kvferry.kvstore.value_batches import MAX_VALUES, CommitValues, DeleteValues, LeaseValues, ReserveValues
from kvferry.proto import daemon_pb2, directory_pb2
from kvferry.proto.codec.derive import derive
from kvferry.proto.codec.messages import read_retention
from kvferry.proto.codec.shared import read_keys, read_name


def _read_heads(keys: Iterable[bytes]) -> tuple[BlockKey, ...]:
    heads = read_keys(keys)
    if not 0 < len(heads) <= MAX_VALUES or len(set(heads)) < len(heads):
        raise ValueError(f"expected 1 to {MAX_VALUES} distinct heads")
    return heads


LEASE_VALUES = derive(
    daemon_pb2.LeaseValuesRequest, LeaseValues, owner=read_name, heads=_read_heads, retention_seconds=read_retention
)
RESERVE_VALUES = derive(
    daemon_pb2.ReserveValuesRequest,
    ReserveValues,
    (lambda m: len(m.sizes) == len(m.heads), "each head needs one size"),
    owner=read_name,
    heads=_read_heads,
    retention_seconds=read_retention,
)
COMMIT_VALUES = derive(daemon_pb2.CommitValuesRequest, CommitValues, owner=read_name, heads=_read_heads)
DELETE_VALUES = derive(daemon_pb2.DeleteValuesRequest, DeleteValues, keys=_read_heads)
LOCATE_EACH = derive(directory_pb2.LocateEachRequest, tuple[BlockKey, ...], keys=_read_heads)
