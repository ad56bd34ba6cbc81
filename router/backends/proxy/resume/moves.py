"""Moves the requests of a leaving decode instance to others that have room for them."""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from kvferry.common.backoff import compute_delay
from kvferry.common.protocol.trails import Action, Feature, Offer
from kvferry.errors import KvferryError
from kvferry.router.backends.proxy.bodies import is_set, write
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.raw import Raw
from kvferry.router.backends.proxy.resume.trail import Trail
from kvferry.router.fleet.cluster import Cluster
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.request.dispatch import Run
from kvferry.router.request.failover import cannot_continue

__all__ = ["Movable", "Mover", "has_media_url"]

_SNAPSHOT_SECONDS = 2.0
_OFFER_SECONDS = 5.0  # The engine's scheduler answers between two steps.
_CATCH_UP_SECONDS, _POLL_SECONDS = 2.0, 0.01
# The moved requests go on growing, and the instance has its own.
_HEADROOM = 1.25
# How long a request runs before it tries an instance again that has not taken it. This doubles, because each try pauses it.
_FIRST_BACKOFF_SECONDS = 4.0
# Quotes inside JSON strings are escaped, so the text of a message cannot match.
_MEDIA_URL = re.compile(
    rb'"(?:(?:image|video|audio|file)_url":|(?:(?:image|video|audio)_url|source)":\{[^{}]{0,200}?"url":)"(?!data:)'
)


def has_media_url(body: Mapping[str, Any]) -> bool:
    """Return whether an engine must download a part of the prompt. By now, the URL may have expired or have other content."""
    parts = (body.get("messages"), body.get("input"))
    try:
        return any(_MEDIA_URL.search(each.text if type(each) is Raw else write(each)) for each in parts)
    except ValueError:  # The request has just ended and released its buffer.
        return False


class Movable(msgspec.Struct, eq=False):
    """An attempt with one prompt, which runs on the decode instance ``name``.

    Attributes:
        path: With ``headers``, how to ask that instance for a snapshot or an offer.
        tried: How often its request has been sent to each instance since it last left that one.
        must_stay: Whether a move could lose the request. It is None until the instance leaves, because finding out takes time.
    """

    name: str
    run: Run[Any]
    trail: Trail
    model: str
    tried: dict[str, int]
    body: Mapping[str, Any]
    path: str
    headers: Mapping[str, str]
    num_samples: int = 1
    is_asking: bool = False
    must_stay: bool | None = None

    @property
    def is_stream(self) -> bool:
        """A stream's trail is current, so it needs no snapshot."""
        return is_set(self.body, "stream")


class Mover:
    """Knows the attempts that can be moved between the instances of ``monitors``."""

    def __init__(self, cluster: Cluster, monitors: Mapping[str, ProxyMonitor]) -> None:
        self._cluster = cluster
        self._monitors = monitors
        self._attempts: dict[Movable, float] = {}  # When each started.

    def add(self, attempt: Movable) -> None:
        self._attempts[attempt] = self._cluster.clock.now()

    def remove(self, attempt: Movable) -> None:
        del self._attempts[attempt]

    def sweep(self, leaving: Collection[str]) -> None:
        """Start moving whatever can be moved now. Call this again for requests that had no output or no place to go."""
        for attempt in [each for each in self._attempts if each.name in leaving] if leaving else ():
            if attempt.must_stay is None:
                attempt.must_stay = has_media_url(attempt.body)
            if attempt.must_stay:
                continue
            if attempt.is_stream and not self._makes_offers(attempt.name):
                self._move(attempt, leaving)
            elif not attempt.is_asking and self._find_target(attempt, leaving, needs_output=attempt.is_stream):
                attempt.is_asking = True
                _ = self._cluster.spawn(self._ask_and_move(attempt, leaving))

    async def _ask_and_move(self, attempt: Movable, leaving: Collection[str]) -> None:
        """Get an offer of the KV while the request still runs, and then the output of one that does not stream."""
        offer = None
        if self._makes_offers(attempt.name):
            with contextlib.suppress(msgspec.DecodeError):
                offer = msgspec.json.decode(await self._ask(attempt, Action.OFFER, _OFFER_SECONDS), type=Offer)
        if offer and offer.is_suspended and attempt.is_stream:
            await self._catch_up(attempt, offer.num_output_tokens)
        snapshot = b"" if attempt.is_stream else await self._ask(attempt, Action.SNAPSHOT, _SNAPSHOT_SECONDS)
        attempt.is_asking = False
        if attempt in self._attempts and (attempt.is_stream or snapshot.startswith(b"[")):
            if snapshot:
                attempt.trail.adopt(snapshot)
            self._move(attempt, leaving, offer)

    async def _catch_up(self, attempt: Movable, num_tokens: int) -> None:
        """Wait briefly until a stream's trail has ``num_tokens``. If it does not, the hand-off is refused."""
        with contextlib.suppress(TimeoutError):
            async with running_timeout(_CATCH_UP_SECONDS):
                while attempt in self._attempts:
                    attempt.run.recall()
                    if attempt.trail.read_last().num_output_tokens >= num_tokens:
                        return
                    await asyncio.sleep(_POLL_SECONDS)

    async def _ask(self, attempt: Movable, action: Action, seconds: float) -> bytes:
        """Return the answer of an attempt's instance, or nothing if it has none."""
        headers = {**attempt.headers, **attempt.trail.get_headers(action)}
        body = write({"model": attempt.model})  # A gateway in front of the instance may route by it.
        if monitor := self._monitors.get(attempt.name):
            with contextlib.suppress(KvferryError, TimeoutError):
                async with running_timeout(seconds):
                    status, answer = await monitor.client.fetch(attempt.path, headers, body)
                return answer if status == 200 else b""
        return b""

    def _move(self, attempt: Movable, leaving: Collection[str], offer: Offer | None = None) -> None:
        target = self._find_target(attempt, leaving)
        if target and attempt.run.move(target, offer if self._makes_offers(target) else None):
            attempt.tried[target] = attempt.tried.get(target, 0) + 1
            attempt.tried.pop(attempt.name, None)  # It may come back after a restart.
            self._monitors[target].free_tokens -= _count_room(attempt.trail)

    def _makes_offers(self, name: str) -> bool:
        return name in self._monitors and Feature.OFFERS in self._monitors[name].features

    def _find_target(self, attempt: Movable, leaving: Collection[str], *, needs_output: bool = True) -> str | None:
        """Return where an attempt can go now, if it can."""
        attempt.run.recall()
        trail = attempt.trail
        if not attempt.run.may_move or trail.obstacle or (needs_output and not trail.read_last().num_output_tokens):
            return None
        target = self._choose_target(attempt, leaving, _count_room(trail))
        return target if target and trail.count_finished() < attempt.num_samples else None

    def _choose_target(self, attempt: Movable, leaving: Collection[str], num_tokens: float) -> str | None:
        """Return the least loaded instance that can continue an attempt at once."""
        if (origin := self._monitors.get(attempt.name)) is None:
            return None
        now, instance = self._cluster.clock.now(), origin.instance
        age = now - self._attempts[attempt]
        avoided = {name for name, count in attempt.tried.items() if age < compute_delay(count, _FIRST_BACKOFF_SECONDS, math.inf)}
        usable = [
            record
            for record in self._cluster.registry.find_standalone(attempt.model, instance.kv_format.engine)
            if record.is_ready and not record.is_paused and record.cooldown_until <= now
            if not cannot_continue(instance, record.instance)
            if (name := record.instance.name) not in leaving and name not in avoided
            if self._monitors[name].free_tokens > num_tokens
        ]
        return min(usable, key=lambda record: record.load).instance.name if usable else None


def _count_room(trail: Trail) -> float:
    """Return the tokens for which a request's new instance needs room."""
    last = trail.read_last()
    return _HEADROOM * (last.num_prompt_tokens + last.num_output_tokens)
