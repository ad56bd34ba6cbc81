"""vLLM's scheduler, ``kv_transfer_params`` and metrics, as of 0.36."""

from __future__ import annotations

from bisect import insort

from kvferry.common.protocol.engine_report import ATTEMPT_ID, EngineReport
from kvferry.common.protocol.trails import Feature
from tests.sim.load.cache import BLOCK_TOKENS
from tests.sim.load.instance import CAPACITY_TOKENS, TRANSFER_SECONDS, Instance, count_sequences


class VllmInstance(Instance):
    features = (*Instance.features, Feature.SAMPLES)

    def _serve_other_model(self, call):
        call.respond(404, {"error": {"message": f"The model `{call.body['model']}` does not exist.", "code": 404}})

    def _accept(self, job):
        params = job.call.body.get("kv_transfer_params", {})
        if params.get("do_remote_decode"):
            job.handoff = self.world.handoffs[self._name_transfer(job)]
            job.handoff.sender = job
        elif params.get("do_remote_prefill"):
            job.handoff = self.world.handoffs[params["remote_request_id"]]
            job.handoff.receiver = job
        if job.call.body.get("stream"):
            self._start_response(job)
        insort(self.waiting, job)

    def _schedule(self):
        """Fill the batch. Jobs that have KV go first, whatever their priority, and a load starts only while a slot is free."""
        while not self.computing and (queue := self.loaded or self.waiting):
            if self._num_decoding + queue[0].num_sequences > self.model.max_batch:
                return
            job = queue.pop(0)
            handoff = job.handoff
            if handoff is None or handoff.has_failed:
                self._start_prefill(job)
            elif job is handoff.sender:
                handoff.started.set()
                self._start_prefill(job)
            elif handoff.is_delivered:
                self._start_decode(job)
            else:
                self.loading.append(job)
                self._load(job)

    def _fail_handoff(self, handoff):
        """Free the KV. A decode instance that waits for it computes the prompt itself."""
        if handoff.is_delivered:
            return
        handoff.is_kept = False
        handoff.has_failed = True
        receiver = handoff.receiver
        if receiver and receiver in receiver.instance.loading:
            self._set_timer(receiver, TRANSFER_SECONDS, receiver.instance._end_load)

    def _name_transfer(self, job):
        return job.call.body["kv_transfer_params"].get("transfer_id") or f"{self.name}-{job.order}"

    def _describe_handoff(self, job):
        params = {
            "do_remote_prefill": True,
            "remote_request_id": self._name_transfer(job),
            "remote_host": self.name,
            "remote_port": 1,
            "remote_other_ranks": [],
            "remote_prefill_cached_tokens": job.num_cached,
        }
        return {"kv_transfer_params": params}

    def _describe_health(self):
        headers = super()._describe_health()
        if self.world.plan.announces_batches:
            headers["x-kvferry-batch-size"] = str(self.model.max_batch)
            num_generating = len(self.running) - bool(self.computing)
            has_queue = len(self.jobs) > num_generating
            headers["x-kvferry-batch-status"] = f"ranks=1, queue={has_queue:d}, working={num_generating > 0:d}"
        return headers

    def _describe(self, path):
        if path == "/health" and self.world.plan.reports_steps:
            self._meter_decode_steps()
            params = [each.call.body.get("kv_transfer_params", {}) for each in self.waiting + self.loading + self.loaded]
            attempts = frozenset(each[ATTEMPT_ID] for each in params if ATTEMPT_ID in each)
            return EngineReport(1, self._meter.totals, waiting_attempts=attempts).encode()
        if path != "/metrics":
            return None
        if not self.world.plan.has_metrics:
            return b"\nprocess_open_fds 20.0"
        # A job counts as deferred from the start of its load until it runs, even if it then waits for a slot.
        num_deferred = count_sequences(self.loading + self.loaded)
        num_queued = count_sequences(self.waiting)
        counter = "prompt" if self.pod.role == "prefill" else "generation"
        lines = [
            "",
            f'vllm:cache_config_info{{block_size="{BLOCK_TOKENS}",num_gpu_blocks="{CAPACITY_TOKENS // BLOCK_TOKENS}"}} 1.0',
            f'vllm:kv_cache_usage_perc{{engine="0"}} {self._count_used_tokens() / CAPACITY_TOKENS}',
            f'vllm:{counter}_tokens_total{{engine="0"}} {self._measure_progress()}',
            f'vllm:num_requests_running{{engine="0"}} {count_sequences(self.running)}.0',
            f'vllm:num_requests_waiting{{engine="0"}} {num_queued + num_deferred}.0',
            f'vllm:num_requests_waiting_by_reason{{engine="0",reason="capacity"}} {num_queued}.0',
            f'vllm:num_requests_waiting_by_reason{{engine="0",reason="deferred"}} {num_deferred}.0',
        ]
        return "\n".join(lines).encode()
