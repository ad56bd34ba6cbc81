"""The steps that every move takes, whatever its cause: querying the source, reserving room and awaiting the target."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping

import msgspec

from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.protocol.trails import Action, Feature, Record
from kvferry.errors import DeadlineExceededError, KvferryError
from kvferry.router.admission.peers import Peers
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.resume.movable import Movable
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.fleet.registry import Registry
from kvferry.router.payloads.bodies import write
from kvferry.router.request.move import Move

_QUERY_SECONDS = 2.0
_FIRST_TAKEOVER_POLL_SECONDS = 0.05
_MAX_TAKEOVER_POLL_SECONDS = 0.5


class Handover:
    """Carries out the steps of moves between the instances of ``monitors``."""

    def __init__(self, monitors: Mapping[str, ProxyMonitor], *, peers: Peers, registry: Registry) -> None:
        self._peers = peers
        self._registry = registry
        self._monitors = monitors

    async def fetch_prompt(self, attempt: Movable) -> None:
        """Add the prompt's tokens to the trail, for a target that would tokenize it differently."""
        if not attempt.trail.prompt and self.has(attempt.name, Feature.PROOF):
            prompt = await self.ask(attempt, attempt.name, Action.PROMPT)
            attempt.trail.prompt = prompt.decode(errors="replace") if prompt.startswith(b"[") else ""

    async def fetch_snapshot(self, attempt: Movable) -> None:
        """Replace the trail of a request that does not stream. It is empty if the source has no snapshot."""
        snapshot = await self.ask(attempt, attempt.name, Action.SNAPSHOT)
        attempt.trail.adopt(snapshot if snapshot.startswith(b"[") else b"[]")

    async def supervise(self, attempt: Movable, target: str, move: Move) -> None:
        """Wait for the end of a move that has just started, and call it off if its time runs out."""
        self.reserve(attempt, target)
        with contextlib.suppress(TimeoutError):
            async with running_timeout(move.seconds):
                await self._wait_for_end(attempt, target, move)
        if move.has_lost_source:  # A failover would only repeat the target's work.
            await self._wait_for_end(attempt, target, move)
        if not move.ended.done():
            attempt.run.stay(DeadlineExceededError(f"the target produced no token in {move.seconds:.3g} s"))

    def reserve(self, attempt: Movable, target: str) -> float:
        """Reserve KV capacity on the target until its next load report, and return the reserved tokens."""
        num_tokens = attempt.count_room()
        # Every router has read the same load report, so each may use only its share of the room.
        if not self._checks_room(target):
            num_tokens *= self._peers.count_routers()
        self._monitors[target].free_tokens -= num_tokens
        return num_tokens

    async def ask(self, attempt: Movable, name: str, action: Action, seconds: float = _QUERY_SECONDS) -> bytes:
        """Return the answer of the instance ``name`` to a query about an attempt's request, or nothing if it has none."""
        headers = {**attempt.headers, **attempt.trail.get_headers(action)}
        body = write({"model": attempt.model})  # A gateway in front of the instance may route by it.
        if monitor := self._monitors.get(name):
            with contextlib.suppress(KvferryError, TimeoutError):
                async with running_timeout(seconds):
                    status, answer = await monitor.client.fetch(attempt.path, headers, body)
                return answer if status == 200 else b""
        return b""

    def has(self, name: str, feature: Feature) -> bool:
        return name in self._monitors and feature in self._monitors[name].features

    def _checks_room(self, name: str) -> bool:
        """Return whether an instance itself refuses the moves that do not fit."""
        record = self._registry.records[name]
        is_off = any(each.feature == OptionalFeature.MOVE_ADMISSION for each in record.features_off)
        return record.instance.can_prove and not is_off

    async def _wait_for_end(self, attempt: Movable, target: str, move: Move) -> None:
        if not attempt.is_stream:
            await self._poll_target(attempt, target, move)
        await asyncio.wait((move.ended,))

    async def _poll_target(self, attempt: Movable, target: str, move: Move) -> None:
        """Complete the move of a request that does not stream, once a snapshot shows that its target has produced a token."""
        num_earlier = attempt.trail.read_last().num_output_tokens
        delay = _FIRST_TAKEOVER_POLL_SECONDS
        await asyncio.wait((move.ended,), timeout=delay)
        while not move.ended.done():
            with contextlib.suppress(msgspec.DecodeError):
                snapshot = msgspec.json.decode(await self.ask(attempt, target, Action.SNAPSHOT), type=Record)
                if snapshot.num_output_tokens > num_earlier and not move.ended.done():
                    attempt.run.take_over()
            delay = min(2 * delay, _MAX_TAKEOVER_POLL_SECONDS)
            await asyncio.wait((move.ended,), timeout=delay)
