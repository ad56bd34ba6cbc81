"""States, events, transitions and commands of the grant state machine. Pure (no I/O)."""

from __future__ import annotations

from enum import Enum, auto

from msgspec import Struct

from kvferry.errors import KvferryError
from kvferry.handoff import Grant
from kvferry.layout import Layout
from kvferry.types import OwnerId


class GrantState(Enum):
    """Lifecycle state of a grant, a sender's permission to write some blocks. :mod:`.table` describes each state."""

    GRANTED = auto()
    COMPLETING = auto()
    CHECKING = auto()
    COMPLETE = auto()
    REVOKING = auto()
    GONE = auto()

    __hash__ = object.__hash__  # The identity hash is faster than Enum.__hash__, which runs in Python.


class GrantEvent(Enum):
    """An event that can change the state of a grant, which is a sender's permission to write KV to reserved blocks."""

    PART_ARRIVED = auto()
    """Some of the transfer's KV pages or checksums have arrived at the receiver, and more are expected."""
    ALL_ARRIVED = auto()
    """All of the transfer's KV pages and required checksums have now arrived at the receiver."""
    PROTOCOL_ERROR = auto()
    """The writer violated the protocol by sending unexpected pages or checksums."""
    PEER_FAILED = auto()
    REVOKED = auto()
    """The receiver has withdrawn the sender's permission to write the blocks, or that permission has expired."""
    QUIESCED = auto()
    """New writes to the destination blocks are rejected and none is in progress, so senders can no longer change them."""
    VERIFIED = auto()
    """The received pages match the writer's checksums, or no checksums were required."""
    CHECKSUM_MISMATCH = auto()
    ADOPTED = auto()

    __hash__ = object.__hash__


_G = GrantState
TRANSITIONS: dict[tuple[GrantState, GrantEvent], GrantState] = {
    (_G.GRANTED, GrantEvent.PART_ARRIVED): _G.GRANTED,
    (_G.GRANTED, GrantEvent.ALL_ARRIVED): _G.COMPLETING,
    (_G.GRANTED, GrantEvent.PROTOCOL_ERROR): _G.REVOKING,
    (_G.GRANTED, GrantEvent.PEER_FAILED): _G.REVOKING,
    (_G.GRANTED, GrantEvent.REVOKED): _G.REVOKING,
    (_G.COMPLETING, GrantEvent.PROTOCOL_ERROR): _G.REVOKING,
    # Once all KV pages have arrived, the transfer can complete even if the sender fails.
    (_G.COMPLETING, GrantEvent.PEER_FAILED): _G.COMPLETING,
    (_G.COMPLETING, GrantEvent.REVOKED): _G.REVOKING,
    (_G.COMPLETING, GrantEvent.QUIESCED): _G.CHECKING,
    (_G.CHECKING, GrantEvent.PROTOCOL_ERROR): _G.GONE,
    (_G.CHECKING, GrantEvent.PEER_FAILED): _G.CHECKING,
    (_G.CHECKING, GrantEvent.REVOKED): _G.GONE,
    (_G.CHECKING, GrantEvent.VERIFIED): _G.COMPLETE,
    (_G.CHECKING, GrantEvent.CHECKSUM_MISMATCH): _G.GONE,
    (_G.COMPLETE, GrantEvent.PROTOCOL_ERROR): _G.GONE,
    (_G.COMPLETE, GrantEvent.PEER_FAILED): _G.COMPLETE,
    (_G.COMPLETE, GrantEvent.REVOKED): _G.GONE,
    (_G.COMPLETE, GrantEvent.ADOPTED): _G.GONE,
    (_G.REVOKING, GrantEvent.PEER_FAILED): _G.REVOKING,
    (_G.REVOKING, GrantEvent.REVOKED): _G.REVOKING,
    (_G.REVOKING, GrantEvent.QUIESCED): _G.GONE,
}


class OpenWindow(Struct, frozen=True):
    """Command to start accepting peers' writes, but only to the byte ranges that ``grant`` covers.

    It is issued at most once per grant, before any other command.
    """

    grant: Grant


class CloseWindow(Struct, frozen=True):
    """Command to stop accepting writes under ``grant``, a sender's permission to write to a set of KV blocks.

    It is issued once for each :class:`OpenWindow`, the command that enabled those writes. The code that executes it must call
    ``GrantTable.quiet`` when all writes in progress have ended.
    """

    grant: Grant


class CheckPages(Struct, frozen=True):
    """A command to checksum the KV received from one sending rank, and to pass the result to ``GrantTable.checked``.

    It is issued at most once per sender and transfer. The transfer may end and its blocks may be freed during the computation.
    This is safe because the blocks are only read.

    Attributes:
        grant: The sender's permission to write, which lists the blocks.
        source: The sender's KV layout, if its shard differs from the receiver's.
    """

    grant: Grant
    source: Layout | None = None


class Completed(Struct, frozen=True):
    """Notification that an incoming KV transfer is complete, so the decode side may use its blocks.

    All pages have arrived, are verified and can no longer change.
    """

    grant: Grant


class Failed(Struct, frozen=True):
    """Reports that an incoming KV transfer has failed, or that the decode side did not claim the received blocks in time.

    ``grant`` is the sender's permission to write those blocks, and identifies the transfer. This is reported at most once per
    transfer, and never after the blocks have been claimed.
    """

    grant: Grant
    error: KvferryError


class FreeBlocks(Struct, frozen=True):
    """Command to free the destination blocks of a failed incoming transfer, now that no write can reach them.

    ``owner`` is the ID under which the blocks were allocated. The command is issued at most once per transfer, and never after
    the decode worker has taken over the blocks.
    """

    owner: OwnerId


Command = OpenWindow | CloseWindow | CheckPages | Completed | Failed | FreeBlocks
