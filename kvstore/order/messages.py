"""The messages of the sidecar's RPCs that order puts, deletes and erases. daemon.proto documents their fields."""

from __future__ import annotations

from dataclasses import dataclass

from kvferry.keys import BlockKey
from kvferry.kvstore.order.floors import Floor, Scope
from kvferry.types import Incarnation, NodeAddress

# A client that removes all of its stored data can list up to this many keys to keep. The list must fit into one RPC message.
MAX_KEPT = 1 << 16


@dataclass(frozen=True, slots=True)
class OrderUpdate:
    sender: NodeAddress
    control: str
    receiver: str
    clock: int
    floors: tuple[Floor, ...] = ()
    puts: bytes = b""
    deletes: bytes = b""
    wants_news: bool = False
    horizons: tuple[int, ...] = ()
    own_horizons: tuple[int, ...] = ()
    floor_ages: tuple[int, ...] = ()
    log_id: int = 0
    is_neighbor: bool = False
    wants_only_floors: bool = False
    wants_all: bool = False
    late: bytes = b""
    gaps: tuple[int, ...] = ()
    is_complete: bool = False
    watermarks: bytes = b""
    is_current: bool = False


@dataclass(frozen=True, slots=True)
class OrderReceipt:
    incarnation: str
    clock: int
    has_more: bool = False
    is_neighbor: bool = False
    is_current: bool = False
    cannot_call: bool = False
    followed: tuple[int, ...] = ()
    floors_digest: int = 0


@dataclass(frozen=True, slots=True)
class DropValues:
    receiver: str
    clock: int
    puts: bytes = b""
    deletes: bytes = b""


@dataclass(frozen=True, slots=True)
class DroppedValues:
    clock: int
    borrowers: tuple[Incarnation, ...] = ()
    has_newer: bool = False
    problem: str = ""


@dataclass(frozen=True, slots=True)
class AwaitHolders:
    call_id: str
    keys: tuple[BlockKey, ...]
    is_delete: bool = False


@dataclass(frozen=True, slots=True)
class Erase:
    scope: Scope
    stamp: int = 0
    is_poll: bool = False


@dataclass(frozen=True, slots=True)
class TierErasure:
    tier: str
    is_done: bool
    num_erased: int = 0
    num_unattributed: int = 0
    problem: str = ""
    stored_weights: tuple[str, ...] = ()
    num_scanned: int = 0
    note: str = ""
    num_left: int = 0


@dataclass(frozen=True, slots=True)
class ReachedPeer:
    name: str
    control: str


@dataclass(frozen=True, slots=True)
class Erasure:
    stamp: int
    tiers: tuple[TierErasure, ...] = ()
    absent: tuple[str, ...] = ()
    reached: tuple[ReachedPeer, ...] = ()
    listing_error: str = ""


@dataclass(frozen=True, slots=True)
class RecentErase:
    scope: Scope
    age_seconds: float


@dataclass(frozen=True, slots=True)
class RemoveValues:
    call_id: str
    marker: bytes
    kept: tuple[BlockKey, ...] = ()


@dataclass(frozen=True, slots=True)
class RemovedValues:
    num_removed: int
    problems: tuple[str, ...] = ()
