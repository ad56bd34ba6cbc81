"""Encodes the tickets that hand-off requests and pulls carry between sidecars."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from functools import lru_cache
from operator import attrgetter

from google.protobuf.message import DecodeError

from kvferry.common.protocol.block_tables import to_array
from kvferry.control import Piece
from kvferry.errors import ProtocolError, Stage, Where
from kvferry.handoff import DataEndpoint, Grant, Ticket
from kvferry.keys import Fingerprint
from kvferry.layout import Layout
from kvferry.proto import types_pb2
from kvferry.proto.codec import shared
from kvferry.transfer.exchange.messages import Call, Send
from kvferry.types import Epoch, GrantId, NodeAddress, RequestId

_MAX_POOLS = 1024
_MAX_POOL_BYTES = 1 << 16
_MIN_SHARED_BLOCKS = 64
_MAX_GRANT_NAME = 2048  # Escapes may have lengthened it.
_WHERE = Where(stage=Stage.HANDOFF)
_unpack_piece = attrgetter(*Piece.__match_args__)
# The last encoding for each local rank. Comparing identical objects is much cheaper than hashing their fields.
_latest_pools: dict[str, tuple[object, bytes]] = {}


def encode_pool(ticket: Ticket) -> bytes:
    """Encode the part of a ticket that all grants of its pool share."""
    pool = ticket.target, ticket.endpoint, ticket.layout, ticket.fingerprint
    known = _latest_pools.get(ticket.target.node)
    if known is None or known[0] != pool:
        known = _latest_pools[ticket.target.node] = pool, _encode_pool(*pool)
    return known[1]


def decode_ticket(call: Call) -> Ticket | None:
    """Undo :func:`encode_pool`. Raises ProtocolError if a number would not fit its unsigned field in the RPCs."""
    pieces = call.request.pieces if type(call.request) is Send else ()
    return None if call.grant is None else join_ticket(call.grant, call.pool, pieces)


def join_ticket(grant: Grant, pool: bytes, pieces: Sequence[Piece] = ()) -> Ticket:
    """Return the ticket of a peer's grant in its encoded ``pool``. Raises ProtocolError if it or a piece is invalid."""
    if len(pool) > _MAX_POOL_BYTES:
        raise ProtocolError("a hand-off request has an invalid ticket", where=_WHERE, why="it is too long")
    known = _decode_pool(pool)
    try:
        numbers = array("I", (grant.epoch, grant.tokens, grant.cached_tokens, grant.checksum_every))
        # The ranks of a request usually share the result of to_array(), which pays off only for a long table.
        if len(grant.blocks) < _MIN_SHARED_BLOCKS or to_array(grant.blocks, known.layout.blocks) is None:
            numbers.extend(grant.blocks)
        for piece in pieces:
            numbers.extend(_unpack_piece(piece))
        is_valid = grant.grant >= 0 and len(grant.request) <= _MAX_GRANT_NAME
    except OverflowError:
        is_valid = False
    if not is_valid:
        raise ProtocolError("a hand-off request has an invalid grant", where=_WHERE)
    return Ticket(grant, known.target, known.endpoint, known.layout, known.fingerprint)


@lru_cache(_MAX_POOLS)
def _encode_pool(target: NodeAddress, endpoint: DataEndpoint, layout: Layout, fingerprint: Fingerprint) -> bytes:
    grant = Grant(GrantId(0), Epoch(0), RequestId(""), (), 0, 0)
    return shared.TICKET.write(Ticket(grant, target, endpoint, layout, fingerprint)).SerializeToString()


@lru_cache(_MAX_POOLS)
def _decode_pool(pool: bytes) -> Ticket:
    try:
        return shared.TICKET.read(types_pb2.Ticket.FromString(pool))
    except (DecodeError, ValueError) as error:
        raise ProtocolError("a hand-off request has an invalid ticket", where=_WHERE, why=str(error)) from error
