"""State machine for a *hold*: the reference by which a request or transfer keeps pool blocks from being reused.

A TIMED hold expires at a deadline unless it is renewed. It protects blocks that a peer is reading, or blocks that are reserved
for incoming KV and that the engine has not claimed yet.

A BOUND hold has no deadline, and can last as long as the engine's worker is connected to the sidecar.

A hold that has ended stays in QUARANTINE while a peer may still access its blocks.
"""

from __future__ import annotations

from enum import IntEnum, auto

from kvferry.errors import InternalError, KvferryError, ProtocolError
from kvferry.types import OwnerId


# States and events are IntEnums because the pool hashes them on every call. IntEnum hashes in C, whereas Enum runs Python code.
class HoldState(IntEnum):
    ABSENT = auto()
    """The request or transfer has no reference on any pool block."""
    TIMED = auto()
    BOUND = auto()
    QUARANTINE = auto()


class HoldEvent(IntEnum):
    """An event that changes an owner's hold, which is the reference that a request or transfer has on pool blocks."""

    ACQUIRED_WITH_DEADLINE = auto()
    """A new owner, such as a transfer, acquired blocks that it will lose at a deadline unless that is extended."""
    ACQUIRED = auto()
    USED = auto()
    """The request or transfer allocated more blocks, or published blocks that it has written in the prefix cache."""
    RENEWED = auto()
    ADOPTED = auto()
    """The engine's worker took over the blocks that were reserved for an incoming transfer, so they no longer expire."""
    RELEASED = auto()
    EXPIRED = auto()
    QUARANTINED = auto()
    """The blocks' owner, such as a request, has finished, but they cannot be reused while a peer may still access them."""
    QUIESCED = auto()
    """No peer can read or write the quarantined blocks any longer, so they are safe to reuse."""


_H = HoldState
TRANSITIONS: dict[tuple[HoldState, HoldEvent], HoldState] = {
    (_H.ABSENT, HoldEvent.ACQUIRED_WITH_DEADLINE): _H.TIMED,
    (_H.ABSENT, HoldEvent.ACQUIRED): _H.BOUND,
    (_H.ABSENT, HoldEvent.RELEASED): _H.ABSENT,
    (_H.TIMED, HoldEvent.USED): _H.TIMED,
    (_H.TIMED, HoldEvent.RENEWED): _H.TIMED,
    (_H.TIMED, HoldEvent.ADOPTED): _H.BOUND,
    (_H.TIMED, HoldEvent.RELEASED): _H.ABSENT,
    (_H.TIMED, HoldEvent.EXPIRED): _H.ABSENT,
    (_H.TIMED, HoldEvent.QUARANTINED): _H.QUARANTINE,
    (_H.BOUND, HoldEvent.USED): _H.BOUND,
    (_H.BOUND, HoldEvent.ADOPTED): _H.BOUND,
    (_H.BOUND, HoldEvent.RELEASED): _H.ABSENT,
    (_H.BOUND, HoldEvent.QUARANTINED): _H.QUARANTINE,
    (_H.QUARANTINE, HoldEvent.QUIESCED): _H.ABSENT,
}

_WHY = {
    _H.ABSENT: "the owner holds no blocks",
    _H.TIMED: "the owner holds blocks already, under a grant or lease",
    _H.BOUND: "the owner holds blocks already, for the lifetime of the attached worker",
    _H.QUARANTINE: "the owner's blocks are in quarantine because a peer may still read or write them",
}


def follow(owner: OwnerId, state: HoldState, event: HoldEvent) -> HoldState:
    """Return the next state of a hold, which is the reference that a request or transfer (``owner``) has on blocks.

    If ``event`` is not allowed in ``state``, raise InternalError for an attempt to release the blocks, and ProtocolError
    otherwise.
    """
    after = TRANSITIONS.get((state, event))
    if after is None:
        kind: type[KvferryError] = InternalError if event in (HoldEvent.RELEASED, HoldEvent.QUIESCED) else ProtocolError
        raise kind(f"block owner {owner} cannot accept event {event.name} while it is {state.name}", why=_WHY[state])
    return after
