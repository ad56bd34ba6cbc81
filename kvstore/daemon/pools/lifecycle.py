"""The state machine that decides whether a node accepts work and when a drain is complete. Pure (no I/O)."""

from __future__ import annotations

import math
from enum import Enum, auto

from kvferry.errors import InternalError, PeerUnavailableError, Stage, Where
from kvferry.node import NodeState
from kvferry.types import NodeAddress

SETTLED_SECONDS = 1.5
"""How long a draining node must be idle before it stops.

Routers poll the directory every 0.5 s and keep sending requests until they see the drain. The sidecar learns of such a request
only after the engine's next step. This wait covers both delays, so that the node does not stop with a request in flight.
"""


class NodeEvent(Enum):
    """An input to the node's state machine."""

    WORKER_ATTACHED = auto()
    WORKER_LEFT = auto()
    DRAIN_REQUESTED = auto()
    FINISHED = auto()
    """The drain completed or timed out."""


_S = NodeState
TRANSITIONS: dict[tuple[NodeState, NodeEvent], NodeState] = {
    (_S.STARTING, NodeEvent.WORKER_ATTACHED): _S.READY,
    (_S.STARTING, NodeEvent.DRAIN_REQUESTED): _S.DRAINING,
    (_S.READY, NodeEvent.WORKER_LEFT): _S.STARTING,
    (_S.READY, NodeEvent.DRAIN_REQUESTED): _S.DRAINING,
    (_S.DRAINING, NodeEvent.WORKER_LEFT): _S.DRAINING,
    (_S.DRAINING, NodeEvent.DRAIN_REQUESTED): _S.DRAINING,
    (_S.DRAINING, NodeEvent.FINISHED): _S.STOPPED,
    (_S.STOPPED, NodeEvent.WORKER_LEFT): _S.STOPPED,
    (_S.STOPPED, NodeEvent.DRAIN_REQUESTED): _S.STOPPED,
}


class Lifecycle:
    """A node's state, initially STARTING. An invalid transition raises InternalError and changes nothing."""

    def __init__(self) -> None:
        self._state = NodeState.STARTING
        self._deadline = math.inf
        self._idle_since: float | None = None

    @property
    def state(self) -> NodeState:
        return self._state

    @property
    def takes_work(self) -> bool:
        """Whether the node accepts new workers, incoming transfers and copies of peers' prefixes."""
        return self._state in (NodeState.STARTING, NodeState.READY)

    def require_work(self, address: NodeAddress, stage: Stage) -> None:
        """Raise PeerUnavailableError unless the node at ``address`` accepts new work."""
        if not self.takes_work:
            raise PeerUnavailableError(
                f"{address} is draining",
                where=Where(stage=stage, peer=str(address)),
                why="it accepts no new work and exits when the work in flight has finished",
                hint="Retry elsewhere.",
            )

    def worker_attached(self) -> None:
        self._transition(NodeEvent.WORKER_ATTACHED)

    def worker_left(self) -> None:
        self._transition(NodeEvent.WORKER_LEFT)

    def drain(self, deadline: float) -> None:
        """Start draining, and stop by ``deadline``. A later call replaces the deadline."""
        self._transition(NodeEvent.DRAIN_REQUESTED)
        self._deadline = deadline

    def look(self, *, busy: bool, now: float) -> NodeState:
        """Advance a drain and return the new state. Call this periodically with whether work is in flight."""
        if self._state is NodeState.DRAINING:
            if busy:
                self._idle_since = None
            elif self._idle_since is None:
                self._idle_since = now
            settled = self._idle_since is not None and now - self._idle_since >= SETTLED_SECONDS
            if settled or now >= self._deadline:
                self._transition(NodeEvent.FINISHED)
        return self._state

    def _transition(self, event: NodeEvent) -> None:
        target = TRANSITIONS.get((self._state, event))
        if target is None:
            raise InternalError(f"event {event.name} is invalid in node state {self._state.name}")
        self._state = target
