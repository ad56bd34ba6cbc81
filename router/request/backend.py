"""The interface that a backend implements. Instance choice, retries and timeouts are not a backend's concern."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from kvferry.errors import KvferryError
from kvferry.node import NodeInfo
from kvferry.router.fleet.instances import Instance, Pair
from kvferry.router.request.steps import Part, RequestEvent
from kvferry.router.scheduling.policy import Demand

Ending = tuple[RequestEvent, Any]
"""The last event of a step, and its output or None."""


class Backend(Protocol):
    """Finds and probes the instances of one kind of engine."""

    def discover(self, nodes: Sequence[NodeInfo]) -> list[Instance]:
        """Return the current instances, from the daemons' announcements and from static configuration."""

    async def probe(self, pair: Pair) -> None:
        """Check one instance's health, or whether a pair that failed may be tried again. Raises KvferryError."""

    async def list_models(self, headers: Mapping[str, str]) -> tuple[int, dict[str, Any]]:
        """Return the status and body of ``/v1/models`` for a client that sent ``headers``."""

    def resolve_model(self, name: str) -> str:
        """Return the ID under which ``/v1/models`` lists the model that a client calls ``name``."""


class Request(Protocol):
    """A client request in a backend's own representation."""

    async def prepare(self) -> Demand:
        """Describe the request to the policy. Called before each attempt."""

    def refresh_ranks(self, demand: Demand) -> Demand:
        """Return the demand with the instances that now lack its named rank. Some may have joined since :meth:`prepare`."""

    def start(self, pair: Pair) -> Attempt: ...

    def find_failover_obstacle(self) -> str | None:
        """Return why no other instance can continue the output so far, or None if one can."""

    def build_ending(self) -> Any | None:
        """Return the rest of the output if the last token was generated, otherwise None."""

    def resume(self) -> None:
        """Make later attempts continue after the output so far."""


class Attempt(Protocol):
    """One attempt on one pair. Each coroutine is a step, which reports through ``Run.emit`` and fails with a KvferryError.

    A step may return its last event instead of emitting it, so that its task can go on to the next step.
    """

    async def prepare_resume(self) -> None:
        """Build the request that continues a stream after a failover."""

    async def prefill(self) -> Ending | None:
        """Run prefill, emitting DecodeReady."""

    async def decode(self) -> Ending | None:
        """Run decode, emitting Decoded for each piece of output."""

    async def diagnose(self, part: Part, error: KvferryError) -> KvferryError:
        """Check the instances briefly after a step has failed, and return the error that ``fleet.blame`` judges."""

    def abort(self, why: str) -> None:
        """Release, in the background, any KV blocks that decode has not consumed. Idempotent; called after every attempt."""

    def progressed_at(self) -> float:
        """Return when the engine last made progress that produced no output, or -inf. This extends the idle timeout."""
