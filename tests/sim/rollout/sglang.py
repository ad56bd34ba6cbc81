"""SGLang's API server and transfer backend: bootstrap rooms, offers, loads and the shutdown."""

from __future__ import annotations

import asyncio

from kvferry.common.protocol.trails import Feature, Offer
from kvferry.common.waiting import shield
from kvferry.workers.resume.middleware import CURRENT
from kvferry.workers.sglang.identity.update_lock import UpdateLock
from kvferry.workers.wanted_weights import RequiredWeightsMiddleware
from tests.sim.rollout import checks, weight_names
from tests.sim.rollout.scheduler import EngineError, Kv
from tests.sim.rollout.server import Server

_OFFER_SECONDS = 10.0
_TRANSFER_SECONDS = 300.0
_EXIT_POLL_SECONDS = 5.0


class SglangServer(Server):
    @property
    def features(self):
        return () if self._instance.is_plain else (Feature.OFFERS,)

    async def shut_down_as_released(self):
        """Wait until a poll finds no request, and then for the offers."""
        for server in self._instance.servers:
            server.is_leaving = True
        await asyncio.sleep(self._world.rng.uniform(0, _EXIT_POLL_SECONDS))
        while self._scheduler.jobs:  # noqa: ASYNC110
            await asyncio.sleep(_EXIT_POLL_SECONDS)
        while self._instance.offers:  # noqa: ASYNC110
            await asyncio.sleep(0.25)

    async def make_offer(self, stream, job):
        instance = self._instance
        if instance.is_plain:
            return None
        await self._scheduler.wait_for_step()
        if job not in self._scheduler.jobs or job.is_aborted or not (job.has_run and job.list_unfinished()):
            return None
        name = self._world.draw_name()
        is_suspended = self._world.plan.has_states

        def end():
            if instance.offers.pop(name, None):
                job.num_suspensions -= is_suspended

        def expire():
            if name in instance.offers:
                checks.check_expiry(self._world, instance, job)
            end()

        instance.offers[name] = job, end
        job.num_suspensions += is_suspended
        stream.withdraw_offer = end
        self._world.loop.call_later(_OFFER_SECONDS, expire)
        if is_suspended:
            await stream.flush_at(len(job.outputs[0]))
        return Offer(name, [instance.host], len(job.outputs[0]), is_suspended)

    def _report_weights(self, app):
        instance = self._instance
        num_pending = 0

        async def update(scope, receive, send):
            """An API server has one future for the results of all updates, and only a running engine makes them take turns."""
            nonlocal num_pending
            if num_pending and instance.control.mode:
                self._world.report(f"engine died: {instance.name} has got a result for a future that has one")
            num_pending += 1
            try:
                await app(scope, receive, send)
            finally:
                num_pending -= 1

        locked = UpdateLock(update)

        async def serve(scope, receive, send):
            if "weight" in scope["path"] and instance.control.find_route(scope["path"]):
                await shield(instance.process.start(locked(scope, receive, send)))  # It outlasts its connection.
            else:
                await app(scope, receive, send)

        async def has_weights(version):
            return instance.announced_weights == version

        return super()._report_weights(RequiredWeightsMiddleware(serve, has_weights))

    def _get(self, path):
        instance = self._instance
        if path == "/ready":
            is_paused = self._scheduler.num_pauses or (instance.control and instance.control.mode)
            return 503 if self.is_leaving or is_paused else 200, b""
        if path == "/health":
            return 503 if self.is_leaving or instance.is_stalled else 200, b""
        if path == "/model_info":
            why = "" if weight_names.is_known(instance.weights_name) else "an update had no version"
            return 200, {"weight_version": instance.announced_weights, "kvferry_unidentified_weights": why}
        if path == "/v1/loads":
            return 200, {"loads": [self._describe_load(rank) for rank in range(instance.settings.num_ranks)]}
        if path != "/server_info":
            return 404, b""
        return 200, {
            "disaggregation_mode": "null" if instance.is_plain else instance.role.value,
            "disaggregation_bootstrap_port": 1,
            "disaggregation_transfer_backend": "mooncake" if instance.is_plain else "kvferry",
            "page_size": instance.settings.block_size,
            "served_model_name": "m",
            "dp_size": instance.settings.num_ranks,
        }

    def _describe_load(self, rank):
        control = self._instance.control
        return {
            "dp_rank": rank,
            "timestamp": 1.0 if self._scheduler.num_hangs or (control and control.is_busy) else self._world.now(),
            "num_running_reqs": self._instance.count_reported(rank),
            "num_used_tokens": self._instance.count_reported_tokens(rank),
            "max_total_num_tokens": self._instance.settings.capacity,
        }

    def _read_fields(self, connection):
        rank = connection.body.get("routed_dp_rank")
        if rank and rank >= self._instance.settings.num_ranks:
            raise EngineError(400, f"routed_dp_rank={rank} out of range")
        return connection.body.get("rid"), rank, connection.body.get("input_ids")

    def _admit(self, job):
        has_alias = self._instance.has_proof and "x-kvferry-retry" in job.connection.headers
        if not has_alias and any(each.id == job.id for each in self._scheduler.jobs):
            raise EngineError(400, "Duplicate request ID detected")

    async def _prefill(self, job):
        room = job.connection.body["bootstrap_room"]
        deadline = self._world.now() + _TRANSFER_SECONDS
        try:
            self._scheduler.kept[room] = await self._scheduler.prefill(job)
            while room in self._scheduler.kept:
                if self._world.now() > deadline:
                    raise _fail_transfer("no receiver has arrived")
                await self._scheduler.wait_for_step(job)
        finally:
            self._instance.decline(room)
        return {}

    async def _receive_kv(self, job):
        stream = CURRENT.get()
        if self._instance.is_plain:
            await self._compute_alone(job, stream)
            return
        kv = await (self._take_offer(job, stream.offer) if stream and stream.offer else self._take_room(job))
        if not await self._world.link.carry(kv.holder, self._instance, job):
            raise _fail_transfer("the link is stalled")
        if kv.holder.settings.block_size != self._instance.settings.block_size:
            raise _fail_transfer("the page sizes differ")
        if mismatch := self._scheduler.find_mismatch(job, 0, kv):
            raise _fail_transfer(mismatch)
        if len(kv.tokens) < len(job.list_tokens(0)):
            raise _fail_transfer("the instances have different token IDs")
        job.received[0] = kv

    async def _compute_alone(self, job, stream):
        if "bootstrap_room" in job.connection.body or (stream and stream.offer):
            self._world.report(f"plain hand-off: {self._instance.name} is to receive the KV of {job.connection.history.name}")
        self._world.totals["resumed on plain servers" if any(job.outputs) else "requests on plain servers"] += 1
        await self._scheduler.compute_prompt(job)

    async def _take_room(self, job):
        room = job.connection.body["bootstrap_room"]
        holder = self._world.find_host(job.connection.body["bootstrap_host"])
        if holder.is_plain:
            self._world.report(f"plain hand-off: {holder.name} is to send the KV of {job.connection.history.name}")
        deadline = self._world.now() + _TRANSFER_SECONDS
        while room not in holder.scheduler.kept or holder.is_stalled or holder.is_dead:
            if holder.is_dead or room in holder.scheduler.declined or self._world.now() > deadline:
                raise _fail_transfer("the prefill instance has ended the hand-off")
            await self._scheduler.wait_for_step(job)
        return holder.scheduler.kept.pop(room)

    async def _take_offer(self, job, offer):
        holder = self._world.find_host(offer.addresses[0])
        deadline = self._world.now() + _OFFER_SECONDS
        while holder.is_stalled and self._world.now() < deadline:
            await self._scheduler.wait_for_step(job)
        if holder.is_dead or holder.is_stalled or offer.name not in holder.offers:
            raise _fail_transfer("the offer has ended")
        source, end = holder.offers[offer.name]
        end()
        if offer.is_suspended and len(job.outputs[0]) != offer.num_output_tokens:
            raise _fail_transfer("the state is that of another token")
        return Kv(holder, source.list_tokens(0), source.weights_name, source.adapter, source.provenance[0], was_cached=True)


def _fail_transfer(why):
    return EngineError(500, f"KVTransferError: {why}")
