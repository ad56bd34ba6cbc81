"""Translates the state machine's commands into gRPC calls to reference workers and their daemons."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import aclosing
from dataclasses import replace

from kvferry.clock import Clock
from kvferry.common.logs import shown
from kvferry.common.protocol.generation import Token
from kvferry.common.supervisor import Spawn
from kvferry.common.waiting import shield
from kvferry.control import DecodeWork, OpenGrant, PrefillWork, RevokeGrant
from kvferry.errors import DeadlineExceededError, KvferryError, PeerUnavailableError, Stage
from kvferry.handoff import HandoffReport, Ticket
from kvferry.keys import BlockKey, Fingerprint, block_keys
from kvferry.node import WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.router.backends.reference.jobs import Job
from kvferry.router.backends.reference.text import Piece, TextStream
from kvferry.router.fleet.instances import Pair
from kvferry.router.fleet.registry import Registry
from kvferry.router.request import steps
from kvferry.router.request.factory import DriverFactory
from kvferry.router.request.lifecycle import MAX_ATTEMPTS, Rules
from kvferry.router.request.run import Run
from kvferry.router.scheduling.index import Index
from kvferry.router.scheduling.policy import Demand
from kvferry.transfer.plan import require_same_fingerprint
from kvferry.types import RequestId

log = logging.getLogger(__name__)

_OPEN_GRANT_SECONDS = 5.0
_REVOKE_SECONDS = 2.0
# Longer prompts are hashed off the event loop.
_MAX_INLINE_TOKENS = 2048


class ReferenceRequest:
    """A job and the state that its attempts share. After a failover, the prompt of ``job`` includes the output so far."""

    def __init__(
        self,
        job: Job,
        index: Index | None,
        text: Callable[[], TextStream],
        idle_seconds: float,
        only: Pair | None,
        max_failovers: int,
        *,
        channels: Channels,
        clock: Clock,
        drivers: DriverFactory,
        get_directory_error: Callable[[], KvferryError | None],
        registry: Registry,
        spawn: Spawn,
    ) -> None:
        rules = Rules(
            needs_decode=job.sampling.max_tokens > 1,
            streams=job.streams,
            deadline=job.deadline,
            max_attempts=1 if only else MAX_ATTEMPTS,
            max_failovers=max_failovers,
        )
        self.job = job
        self.run: Run[Piece] = Run(
            job.id, self, rules, arrived=job.arrived, idle_seconds=idle_seconds, only=only, drivers=drivers
        )
        self.run.stats.prompt_tokens = len(job.prompt)
        self._channels = channels
        self._clock = clock
        self._get_directory_error = get_directory_error
        self._registry = registry
        self._spawn = spawn
        self._index = index
        self._text = text
        self._tokens: list[Token] = []  # The output, of which `_num_resumed` tokens precede the current attempt.
        self._num_resumed = 0
        self._keys: dict[tuple[Fingerprint, int], list[BlockKey]] = {}

    async def prepare(self) -> Demand:
        job = self.job
        hits = dict[str, float]()
        if self._index is not None and self._get_directory_error() is None:
            workers = [instance.worker for instance in self._registry.sample_formats(job.model)]
            for worker in {(each.fingerprint, each.layout.block_tokens): each for each in workers}.values():
                found = await self._index.shares(await self.compute_keys(worker))
                hits |= {str(address): ratio for address, ratio in found.items()}
        limit = job.sampling.max_tokens
        minimum = limit if job.sampling.ignore_eos and not job.sampling.stop_token_ids else 0
        num_tokens = len(job.prompt) + (limit > 1)
        return Demand(job.model, num_tokens, hits, stored_ratios=hits, max_output_tokens=limit, min_output_tokens=minimum)

    def start(self, pair: Pair) -> _Attempt:
        del self._tokens[self._num_resumed :]
        text = self._text()
        for token in self._tokens:
            text.push(token)
        return _Attempt(self, pair, text, self._tokens, channels=self._channels, clock=self._clock, spawn=self._spawn)

    def find_failover_obstacle(self) -> None:
        """Nothing prevents a failover, because the router detokenizes and sampling depends only on the seed and position."""

    def build_ending(self) -> None:
        """The last token ends the run, so no failure can follow it."""

    def resume(self) -> None:
        job = self.job
        new = [token.token_id for token in self._tokens[self._num_resumed :]]
        sampling = replace(job.sampling, max_tokens=job.sampling.max_tokens - len(new))
        self.job = replace(job, prompt=(*job.prompt, *new), sampling=sampling)
        self._num_resumed = len(self._tokens)
        self._keys.clear()

    async def compute_keys(self, worker: WorkerInfo) -> list[BlockKey]:
        """Return the prompt's block keys for the worker's fingerprint and block size."""
        kind = worker.fingerprint, worker.layout.block_tokens
        if kind not in self._keys:
            arguments = (self.job.namespace, *kind, self.job.prompt)
            inline = len(self.job.prompt) <= _MAX_INLINE_TOKENS
            self._keys[kind] = block_keys(*arguments) if inline else await asyncio.to_thread(block_keys, *arguments)
        return self._keys[kind]


class _Attempt:
    _first_token: int

    def __init__(
        self,
        request: ReferenceRequest,
        pair: Pair,
        text: TextStream,
        tokens: list[Token],
        *,
        channels: Channels,
        clock: Clock,
        spawn: Spawn,
    ) -> None:
        assert pair.decode.node is not None  # noqa: S101 - reference workers are always announced
        self._request = request
        self._job = request.job
        self._run = request.run
        self._id = RequestId(f"{request.job.id}-{request.run.attempts}")
        self._channels = channels
        self._clock = clock
        self._spawn = spawn
        self._pair = pair
        self._daemon = pair.decode.node.control
        self._text = text
        self._tokens = tokens
        self._ticket: Ticket | None = None  # Set while the grant is the router's to revoke.
        self._is_aborted = False

    async def reserve(self) -> None:
        keys = tuple(await self._request.compute_keys(self._pair.decode.worker))
        grant = OpenGrant(self._id, len(self._job.prompt), keys, self._run.timeout.seconds_left(), self._job.namespace)
        # The call survives cancellation, so that a grant that arrives late is revoked at once.
        ticket = await shield(self._spawn(self._open_grant(grant)))
        # While the directory is down, a worker with another model may have taken over the address.
        require_same_fingerprint(self._pair.decode.worker.fingerprint, ticket.fingerprint, self._pair.decode.name, Stage.GRANT)

    async def prefill(self) -> None:
        job = self._job
        run = self._run
        instance = self._pair.prefill
        work = PrefillWork(
            self._id,
            job.namespace,
            job.prompt,
            job.sampling,
            self._ticket,
            instance.worker.fingerprint,
            not run.position.feedback.may_fetch,
        )
        channel = self._channels.to(instance.worker.target)
        async with aclosing(rpc.stream(channel, api.PREFILL, work, run.timeout.seconds_left(), instance.name)) as responses:
            async for response in responses:
                if isinstance(response.output, HandoffReport):
                    run.stats.report = response.output
                    await run.emit(steps.Reported())
                else:
                    self._first_token = response.output.token_id
                    if not run.num_failovers:
                        run.stats.cached_tokens = response.cached_tokens
                    piece = self._detokenize(response.output)
                    await run.emit(steps.FirstToken(piece.finish is not None, self._first_token), piece)

    async def decode(self) -> None:
        assert self._ticket is not None  # noqa: S101 - decode starts after Granted and FirstToken
        job = self._job
        instance = self._pair.decode
        capacity = instance.max_tokens - len(job.prompt) + 1  # The last token's KV is never computed.
        work = DecodeWork(
            request=self._id,
            namespace=job.namespace,
            token_ids=(*job.prompt, self._first_token),
            prompt_tokens=len(job.prompt),
            sampling=replace(job.sampling, max_tokens=int(min(job.sampling.max_tokens, capacity))),
            grant=self._ticket.grant.grant,
            epoch=self._ticket.grant.epoch,
        )
        timeout = max(job.deadline - self._clock.now(), 0.001) if job.deadline < math.inf else None
        channel = self._channels.to(instance.worker.target)
        async with aclosing(rpc.stream(channel, api.DECODE, work, timeout, instance.name)) as tokens:
            async for token in tokens:
                self._ticket = None
                piece = self._detokenize(token)
                await self._run.emit(steps.Decoded(piece.finish is not None), piece)

    async def diagnose(self, part: steps.Part, error: KvferryError) -> KvferryError:
        """Return ``error``, because a worker's errors already say whether the request is at fault."""
        return error

    def abort(self, why: str) -> None:
        ticket = self._ticket
        self._ticket = None
        self._is_aborted = True
        if ticket is not None:
            _ = self._spawn(self._revoke(RevokeGrant(ticket.grant.grant, ticket.grant.epoch, why)))

    def progressed_at(self) -> float:
        return -math.inf

    def _detokenize(self, token: Token) -> Piece:
        self._tokens.append(Token(token.token_id))
        self._run.stats.completion_tokens = len(self._tokens)
        return self._text.push(token)

    async def _open_grant(self, grant: OpenGrant) -> Ticket:
        timeout = min(grant.timeout_seconds, _OPEN_GRANT_SECONDS)
        channel = self._channels.to(self._daemon)
        try:
            ticket = self._ticket = await rpc.call(channel, api.OPEN_GRANT, grant, timeout, self._pair.decode.name)
        except DeadlineExceededError as error:
            if timeout < _OPEN_GRANT_SECONDS:
                raise
            raise PeerUnavailableError(f"no grant within {timeout:g} s", why=error.what) from error
        if self._is_aborted:
            self.abort("the attempt ended before the grant arrived")
        return ticket

    async def _revoke(self, revoke: RevokeGrant) -> None:
        name = self._pair.decode.name
        try:
            await rpc.call(self._channels.to(self._daemon), api.REVOKE_GRANT, revoke, _REVOKE_SECONDS, name)
        except KvferryError as error:  # Usually the grant has already ended. Otherwise the daemon expires it.
            log.debug("grant not revoked: %s", shown(request=self._id, node=name, error=error))
