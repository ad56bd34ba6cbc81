"""Defines ListNodes for a caller that remembers the last listing, and so need not receive an unchanged one again."""

from __future__ import annotations

from dataclasses import dataclass
from typing import cast

from kvferry.node import NodeInfo
from kvferry.proto import directory_pb2
from kvferry.proto.codec import api, messages
from kvferry.proto.codec.derive import Wire, derive
from kvferry.proto.codec.rpc import Rpc


@dataclass(frozen=True, slots=True)
class Listing:
    """The live nodes. ``nodes`` is empty if the caller already has this ``version``."""

    nodes: tuple[NodeInfo, ...] = ()
    version: int = 0
    is_incomplete: bool = False


def _write(listing: Listing) -> directory_pb2.ListNodesResponse:
    message = cast("directory_pb2.ListNodesResponse", messages.NODES.write(listing.nodes))
    message.version = listing.version
    message.is_incomplete = listing.is_incomplete
    return message


def _read(message: directory_pb2.ListNodesResponse) -> Listing:
    return Listing(messages.NODES.read(message), message.version, message.is_incomplete)


LIST_CHANGED_NODES: Rpc[int, Listing] = Rpc(
    api.LIST_NODES.service,
    api.LIST_NODES.method,
    derive(directory_pb2.ListNodesRequest, int),
    Wire(directory_pb2.ListNodesResponse, _write, _read),
)
