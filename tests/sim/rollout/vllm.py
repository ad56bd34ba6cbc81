"""vLLM's API server and connector: ``kv_transfer_params``, metrics, the image cache and the shutdown."""

from __future__ import annotations

import asyncio

from kvferry.common.protocol.engine_report import EngineReport
from kvferry.common.protocol.trails import OTHER_SAMPLES, Feature
from kvferry.common.protocol.wanted_weights import CONTROL_PATH
from kvferry.common.waiting import shield
from kvferry.workers.vllm.identity.control import ControlMiddleware
from kvferry.workers.vllm.identity.status import WeightStatusMiddleware
from kvferry.workers.wanted_weights import RequiredWeightsMiddleware
from tests.sim.rollout import training_checks
from tests.sim.rollout.control import VllmEngines
from tests.sim.rollout.scheduler import EngineError
from tests.sim.rollout.server import Server

_LOAD_SECONDS = 10.0
_CRASH_GRACE_SECONDS = 2.0
_MAX_LEAVING_SECONDS = 20.0
_SETTLED_SECONDS = 1.5


class VllmServer(Server):
    features = (Feature.SAMPLES,)
    responds_at_once = True

    def __init__(self, world, instance):
        super().__init__(world, instance)
        self._sent_images = set()

    async def shut_down_as_released(self):
        """Wait for moves. With several API servers, their parent stops the engine at once."""
        if not self._instance.has_plugin or len(self._instance.servers) > 1:
            return
        self.is_leaving = True
        now = self._world.now
        deadline = now() + _MAX_LEAVING_SECONDS
        busy_at = now()
        while now() < min(deadline, busy_at + _SETTLED_SECONDS):
            await asyncio.sleep(0.25)
            if self._scheduler.jobs:
                busy_at = now()

    async def make_offer(self, stream, job):
        """A moving request's KV is in the prefix cache."""

    def _report_weights(self, app):
        instance = self._instance
        control = ControlMiddleware(app, VllmEngines(instance.control), is_open=True)

        async def serve(scope, receive, send):
            connection = scope["connection"]
            if connection.path != CONTROL_PATH:
                await app(scope, receive, send)
                return
            training_checks.check_routers_call(self._world, instance, f"/{connection.body['action']}")
            await shield(instance.process.start(control(scope, receive, send)))  # It outlasts its connection.

        status = WeightStatusMiddleware(serve, instance.control.read_statuses)
        return super()._report_weights(RequiredWeightsMiddleware(status, status.has_weights))

    def _get(self, path):
        if path == "/metrics":
            return 200, self._format_metrics().encode()
        if path == "/is_paused" and self._world.has_updates:  # The route exists wherever those for weight updates do.
            return 200, {"is_paused": bool(self._scheduler.num_pauses)}
        if path == "/health" and self._world.plan.has_pool and self._instance.has_proof:
            epoch = 1 + self._world.instances.index(self._instance)
            return 200, EngineReport(epoch, self._scheduler.meter.totals).encode()
        return 200 if path == "/health" else 404, b""

    def _format_metrics(self):
        settings = self._instance.settings
        num_blocks = settings.capacity // settings.block_size
        lines = [
            "",
            f'vllm:cache_config_info{{block_size="{settings.block_size}",num_gpu_blocks="{num_blocks}"}} 1.0',
            f'vllm:kv_cache_usage_perc{{engine="0"}} {self._instance.count_reported_tokens(0) / settings.capacity}',
            f'vllm:generation_tokens_total{{engine="0"}} {self._scheduler.num_steps}',
        ]
        if self._instance.control and self._instance.control.is_asleep:
            lines.append('vllm:engine_sleep_state{engine="0",sleep_state="awake"} 0.0')
        loads = map(self._instance.count_reported, range(settings.num_ranks))
        lines += [f'vllm:num_requests_running{{engine="{rank}"}} {load}' for rank, load in enumerate(loads)]
        for outcome in ("received", "lost") if self._world.plan.has_pool else ():
            lines.append(f'vllm:kvferry_{outcome}_prompts_total{{engine="0"}} {self._instance.handoffs[outcome]}')
        return "\n".join(lines)

    def _read_fields(self, connection):
        rank = connection.headers.get("x-data-parallel-rank")
        if rank and int(rank) >= self._instance.settings.num_ranks:
            raise EngineError(400, f"data_parallel_rank {rank} is out of range")
        return connection.headers.get("x-request-id"), rank, connection.body.get("kv_transfer_params", {}).get("prompt_token_ids")

    def _admit(self, job):
        """Send an image only once, with the first sample. If that has finished, release 0.4 still counts the image as sent."""
        if not job.image:
            return
        if job.image not in self._sent_images and (
            0 in job.list_unfinished() or not job.connection.attempt or self._instance.has_proof
        ):
            self._scheduler.images.add(job.image)
        self._sent_images.add(job.image)
        if job.list_unfinished() and job.image not in self._scheduler.images:
            self._sent_images.remove(job.image)
            raise EngineError(500, "Expected a cached item for an image")

    async def _run(self, job):
        if job.list_unfinished():
            await super()._run(job)
        else:  # The API server only repeats the events.
            job.results.put_nowait(None)

    async def _prefill(self, job):
        given_name = job.connection.body["kv_transfer_params"].get("transfer_id")
        name = given_name or self._world.draw_name()
        if not given_name:
            self._scheduler.unnamed.add(name)
        kv = await self._scheduler.prefill(job)
        if not (name in self._scheduler.declined or self._instance.num_sidecar_losses):
            self._scheduler.kept[name] = kv
        return self._describe_kv(name, job.rank)

    def _answer_probe(self, connection):
        return self._describe_kv(self._world.draw_name(), 0) if "kv_transfer_params" in connection.body else {}

    def _describe_kv(self, name, rank):
        if self._instance.num_sidecar_losses:
            return {"kv_transfer_params": {"do_remote_prefill": False}}
        params = {"do_remote_prefill": True, "remote_request_id": name}
        params |= {"remote_host": self._instance.host, "remote_port": 1, "remote_other_ranks": []}
        if self._instance.settings.num_ranks > 1:
            params["remote_dp_rank"] = rank
        return {"kv_transfer_params": params}

    async def _receive_kv(self, job):
        """Load each sample's KV. Whatever is missing or does not match is computed again."""
        params = job.connection.body.get("kv_transfer_params", {})
        common = await self._load(job, params)
        loaded = {int(sample): await self._load(job, own) for sample, own in params.get(OTHER_SAMPLES, {}).items()}
        if self._instance.control and self._instance.control.holds(job):
            await self._scheduler.wait_for_step(job)
        for sample in job.list_unfinished():
            kv = loaded.get(sample, common)
            job.received[sample] = kv if kv and not self._scheduler.find_mismatch(job, sample, kv) else None
        if params.get("do_remote_prefill"):
            self._instance.handoffs["received" if any(job.received.values()) else "lost"] += 1
        if common and not any(job.outputs) and common.holder.role is self._instance.role:
            self._world.totals["hand-offs within a pool"] += 1
        if not any(job.received.values()):
            await self._scheduler.compute_prompt(job)

    async def _load(self, job, params):
        if not params.get("do_remote_prefill"):
            return None
        name = params["remote_request_id"]
        holder = self._world.find_host(params["remote_host"])
        deadline = self._world.now() + _LOAD_SECONDS
        while not (holder.is_dead or name in holder.scheduler.declined) and self._world.now() < deadline:
            if self._instance.num_sidecar_losses or holder.num_sidecar_losses:
                break
            if name in holder.scheduler.kept and not holder.is_stalled:
                kv = holder.scheduler.kept.pop(name)
                return kv if await self._world.link.carry(holder, self._instance, job) else None
            await self._scheduler.wait_for_step(job)
        holder.decline(name)
        if holder.crashed_by:  # The connector leaves the router time to abort the request.
            await asyncio.sleep(_CRASH_GRACE_SECONDS)
        return None

    async def _chat(self, connection, send):
        """The connector also declines the hand-offs of a request that is aborted before it has loaded them."""
        await super()._chat(connection, send)
        if connection.attempt and connection.attempt.job and connection.attempt.job.is_aborted:
            params = connection.body.get("kv_transfer_params", {})
            for each in (params, *params.get(OTHER_SAMPLES, {}).values()):
                if each.get("do_remote_prefill"):
                    self._world.find_host(each["remote_host"]).decline(each["remote_request_id"])
