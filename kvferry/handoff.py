"""The records that the router, prefill side and decode side exchange during a KV hand-off.

Times are durations in seconds, never timestamps, because the clocks of different hosts cannot be compared.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from kvferry.errors import CancelledByCallerError, KvferryError
from kvferry.keys import Fingerprint
from kvferry.layout import Layout
from kvferry.types import BlockId, Epoch, GrantId, NodeAddress, Path, RequestId, Role

__all__ = ["DataEndpoint", "Grant", "HandoffOutcome", "HandoffRecord", "HandoffReport", "PagesReady", "RankPool", "Ticket"]


@dataclass(frozen=True, slots=True)
class DataEndpoint:
    """The addresses at which a daemon accepts data connections.

    Attributes:
        host: Host ID. Daemons with the same ID may be able to share memory.
        unix: Socket path for peers on the same host.
        tcp: "host:port" for all other peers.
    """

    host: str
    unix: str
    tcp: str


@dataclass(frozen=True, slots=True)
class Grant:
    """Time-limited permission from a decode daemon for one peer to write a request's KV into specific blocks.

    Attributes:
        blocks: The destination blocks, in token order.
        tokens: Prompt length. The writer must send every layer of tokens [cached_tokens, tokens).
        cached_tokens: Length of the prefix that is already present and must not be written.
        checksum_every: The writer sends a checksum for one block in this many. 0 disables checksums.
    """

    grant: GrantId
    epoch: Epoch
    request: RequestId
    blocks: tuple[BlockId, ...]
    tokens: int
    cached_tokens: int
    checksum_every: int = 0


@dataclass(frozen=True, slots=True)
class Ticket:
    """A grant with the address and KV format of its issuer. The router passes it from the decode side to the prefill side."""

    grant: Grant
    target: NodeAddress
    endpoint: DataEndpoint
    layout: Layout
    fingerprint: Fingerprint


@dataclass(frozen=True, slots=True)
class RankPool:
    """Where an engine's rank receives KV, for connecting ahead of a hand-off. The tickets have empty grants.

    Attributes:
        device: The rank's KV cache, if it has lent that to its sidecar for receiving.
    """

    role: Role
    arena: Ticket
    device: Ticket | None = None


@dataclass(frozen=True, slots=True)
class HandoffReport:
    """The endpoints, data path, size and timing of a finished hand-off.

    Attributes:
        transfer_seconds: Time during which data was in flight.
        tail_seconds: Time from computing the last layer to the last ACK, without ``queue_seconds``.
        detail: Why the transfer was slower than it could be, such as a faster path being unavailable. Otherwise empty.
        queue_seconds: Time after the prefill during which it waited for other hand-offs, with nothing in flight.
    """

    request: RequestId
    source: NodeAddress
    target: NodeAddress
    path: Path
    tokens: int
    bytes: int
    pages: int
    transfer_seconds: float
    tail_seconds: float
    detail: str = ""
    queue_seconds: float = 0.0

    @property
    def gigabytes_per_second(self) -> float:
        """Transfer throughput in GB/s, or 0 if no data was sent."""
        return self.bytes / self.transfer_seconds / 1e9 if self.transfer_seconds > 0 else 0.0


class HandoffOutcome(Enum):
    COMPLETE = "complete"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class HandoffRecord:
    """The sending daemon's record of a completed or failed hand-off. ``report`` covers the data sent until it ended."""

    report: HandoffReport
    outcome: HandoffOutcome
    error: KvferryError | None
    age_seconds: float

    @property
    def is_cancelled(self) -> bool:
        """Whether it is incomplete because one side aborted the request, as when a client leaves."""
        return isinstance(self.error, CancelledByCallerError)


@dataclass(frozen=True, slots=True)
class PagesReady:
    """Signals that a range of layers has been computed for a range of tokens and can be sent."""

    first_layer: int
    layers: int
    first_token: int
    tokens: int
