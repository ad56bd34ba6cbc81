"""Connects the engines to their stores and to each other. The simulated router and the live mock engines both drive it."""

from __future__ import annotations

import math
from collections.abc import Generator
from dataclasses import dataclass
from typing import Any, cast

from simpy import Environment, Event

from kvferry.sim.model.engine import Engine, Job
from kvferry.sim.model.fabric import Fabric
from kvferry.sim.model.spec import ClusterSpec, Request, Slowdown
from kvferry.sim.model.stores import Stores

# How long the connector keeps KV for a queued request. This also frees two full instances that each wait for the other.
_LEASE_SECONDS = 600.0


@dataclass(slots=True)
class Handoff:
    """The transfer of one prompt's KV, each chunk after its step. Its prefill and decode requests may arrive in either order.

    Attributes:
        is_bootstrapped: As in SGLang, prefill starts once decode has allocated memory.
        offered: Triggered with the prefill job.
        granted: Triggered when the decode instance has allocated memory.
        ended: Triggered when the KV has arrived and the timings, which are those of a HandoffReport, are final.
        num_tokens: The tokens that were sent.
        has_expired: The prefill instance has freed the KV before it was requested, so the decode instance recomputes it.
    """

    is_bootstrapped: bool
    offered: Event
    granted: Event
    ended: Event
    prefilled_at: float = 0.0
    num_tokens: int = 0
    transfer_seconds: float = 0.0
    tail_seconds: float = 0.0
    has_expired: bool = False

    @property
    def source(self) -> Job:
        return cast(Job, self.offered.value)


class Cluster:
    """The engines, stores and links of one simulation."""

    def __init__(self, env: Environment, spec: ClusterSpec) -> None:
        self.env = env
        self.spec = spec
        self.engines: dict[str, Engine] = {}
        for name, role in spec.roles.items():
            self.engines[name] = Engine(env, name, spec.get_engine(name), caches_prefixes=role.prefills or spec.has_decode_cache)
        self._fabric = Fabric(env, spec)
        self._stores = Stores(env, spec, self._fabric)
        self.stores = self._stores.caches
        for name, seconds in spec.cold_starts:
            self.engines[name].cold_seconds = seconds
        for slowdown in spec.slowdowns:
            env.process(self._slow_down(slowdown))

    def create_handoff(self, *, is_bootstrapped: bool) -> Handoff:
        return Handoff(is_bootstrapped, self.env.event(), self.env.event(), self.env.event())

    def prefill(self, name: str, request: Request, handoff: Handoff, *, may_fetch: bool = True) -> Job:
        """Send a prefill request. With ``may_fetch``, the instance reads from other stores where that has been faster."""
        job = Job(self.engines[name], request, is_prefill_only=True)
        self._stores.look_up(job, may_fetch=may_fetch)
        self.env.process(self._prefill(job, handoff))
        return job

    def decode(self, name: str, request: Request, handoff: Handoff | None, *, may_fetch: bool = True) -> Job:
        """Send a decode request. Without a hand-off, the instance computes the prompt itself."""
        job = Job(self.engines[name], request)
        if handoff:
            job.load = lambda _: self.env.process(self._receive(job, handoff))
        else:
            self._stores.look_up(job, may_fetch=may_fetch)
        job.finished.callbacks.append(lambda _: self._stores.save_output(job))
        job.engine.submit(job)
        return job

    def abort(self, handoff: Handoff | None, decode: Job | None) -> None:
        """Abort the jobs of a request. If its decode instance already waits for the KV, the prefill goes on."""
        needs_kv = decode is not None and not decode.engine.abort(decode)
        if decode:
            self._stores.release(decode)
        if handoff is None:
            return
        source = handoff.source
        if needs_kv:
            source.is_aborted = True
        elif source.engine.abort(source):
            self._stores.release(source)
        else:
            self.env.all_of([source.first_token]).callbacks.append(lambda _: _expire(handoff))

    def move(self, job: Job, name: str, max_seconds: float = math.inf) -> Generator[Event, Any, bool]:
        """Move a job that is generating to another instance, with its KV. Return False if it has ended or stays.

        As in the router, it runs on meanwhile, and that output counts only if it stays. It stays if it would queue, or if its KV
        takes longer than ``max_seconds``.
        """
        source = job.engine
        target = self.engines[name]
        started_at = self.env.now
        num_generated = source.count_generated(job)
        num_tokens = job.request.num_prompt_tokens + job.num_sequences * num_generated
        keys = job.request.keys if target.caches_prefixes else ()
        yield self.env.timeout(target.spec.request_seconds)
        allocation = yield target.reserve(keys, num_tokens)
        if allocation is None:
            return False
        num_sent = num_tokens - len(allocation.keys) * target.spec.block_tokens
        seconds_left = started_at + max_seconds - self.env.now
        target.num_moving_in += job.num_sequences
        num_unsent = yield self._fabric.hand_off(source.name, name, num_sent * target.spec.kv_bytes_per_token, seconds_left)
        target.num_moving_in -= job.num_sequences
        if num_unsent or not target.can_start(job) or not (yield source.withdraw(job)):
            target.free(allocation)
            return False
        source.free(job.allocation)
        job.keys = keys
        job.allocation = allocation
        job.num_generated = num_generated
        job.paused_at = started_at
        target.take_over(job)
        return True

    def _slow_down(self, slowdown: Slowdown) -> Generator[Event, Any, None]:
        engine = self.engines[slowdown.name]
        yield self.env.timeout(slowdown.starts_at)
        engine.set_slowdown(slowdown.factor)
        if slowdown.ends_at < math.inf:
            yield self.env.timeout(slowdown.ends_at - slowdown.starts_at)
            engine.set_slowdown(1.0)

    def _prefill(self, job: Job, handoff: Handoff) -> Generator[Event, Any, None]:
        handoff.offered.succeed(job)
        if handoff.is_bootstrapped:
            yield handoff.granted
        job.engine.submit(job)
        yield job.first_token
        handoff.prefilled_at = self.env.now
        if not handoff.granted.triggered:
            self.env.timeout(_LEASE_SECONDS).callbacks.append(lambda _: _expire(handoff))

    def _receive(self, job: Job, handoff: Handoff) -> Generator[Event, Any, int]:
        env = self.env
        position = job.num_cached
        end = job.request.num_prompt_tokens
        granted_at = self.env.now
        handoff.granted.succeed()
        source: Job = yield handoff.offered
        if handoff.has_expired:
            handoff.ended.succeed()
            return position
        while position < end:
            available = source.num_computed
            if available <= position:
                source.progressed = env.event()
                yield source.progressed
                continue
            started = env.now
            nbytes = (available - position) * job.engine.spec.kv_bytes_per_token
            yield self._fabric.hand_off(source.engine.name, job.engine.name, nbytes)
            handoff.transfer_seconds += env.now - started
            position = available
        yield source.first_token
        handoff.num_tokens = end - job.num_cached
        handoff.tail_seconds = env.now - max(handoff.prefilled_at, granted_at)
        source.engine.release(source)
        job.has_remote_token = True
        handoff.ended.succeed()
        return end


def _expire(handoff: Handoff) -> None:
    if not (handoff.granted.triggered or handoff.has_expired):
        handoff.has_expired = True
        handoff.source.engine.release(handoff.source)
