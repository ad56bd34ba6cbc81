"""SGLang's schedulers, bootstrap rooms and load reports. A prefill starts only once its decode instance has allocated pages.

An instance of role both is a plain server, which has no ``--disaggregation-mode`` and cannot hand off.
"""

from __future__ import annotations

from bisect import insort

from tests.sim.load.cache import BLOCK_TOKENS
from tests.sim.load.instance import CAPACITY_TOKENS, TRANSFER_SECONDS, Instance

# The default of both SGLANG_DISAGGREGATION_BOOTSTRAP_TIMEOUT and SGLANG_DISAGGREGATION_WAITING_TIMEOUT.
_TIMEOUT_SECONDS = 300.0
# A decode instance with a batch up to this size allocates for two more batches in advance.
_MAX_SMALL_BATCH = 32


class SglangInstance(Instance):
    priority_sign = -1

    def _serve_other_model(self, call):
        call.respond(200, {"choices": [{"text": f"the answer of {self.model.name}", "finish_reason": "length"}]})

    def _accept(self, job):
        if self.pod.role == "both":
            self.world.totals["requests on plain servers"] += 1
            if "bootstrap_room" in job.call.body:
                self.world.report(f"plain hand-off: {self.name} gets a part of {job.request.name}")
            insort(self.waiting, job)
            return
        handoff = self.world.handoffs[str(job.call.body["bootstrap_room"])]
        job.handoff = handoff
        if self.pod.role == "decode":
            handoff.receiver = job
            insort(self.waiting, job)
        else:
            handoff.sender = job
            self._set_timer(job, _TIMEOUT_SECONDS, self._fail, "no receiver has allocated pages in time")
            self._bootstrap(handoff)

    def _list_peers(self, job):
        """A decode instance can replace a plain server only while a prefill instance is free for the prompt."""
        peers = super()._list_peers(job)
        prefills = [each for each in self.world.list_known(self.model, "prefill") if each.pod.role == "prefill"]
        if self.pod.role == "both" and all(each.jobs for each in prefills):
            return [each for each in peers if each.pod.role == "both"]
        return peers

    def _bootstrap(self, handoff):
        """Queue a prefill if its receiver has pages."""
        job = handoff.sender
        if job in self.jobs and handoff.started.is_set() and not handoff.has_failed:
            job.timer.cancel()
            job.ready_at = self.world.now()
            insort(self.waiting, job)
            self._schedule()

    def _schedule(self):
        if self.pod.role != "decode":
            if self.waiting and not self.computing and self._num_decoding < self.model.max_batch:
                self._start_prefill(self.waiting.pop(0))
            return
        max_batch = self.model.max_batch
        while self.loaded and len(self.running) < max_batch:
            self._start_decode(self.loaded.pop(0))
        max_allocated = 3 * max_batch if max_batch <= _MAX_SMALL_BATCH else max_batch
        while self.waiting and len(self.jobs) - len(self.waiting) < max_allocated:
            job = self.waiting.pop(0)
            self.loading.append(job)
            self._set_timer(job, _TIMEOUT_SECONDS, self._fail, "the KV has not arrived in time")
            job.handoff.started.set()
            if sender := job.handoff.sender:
                sender.instance._bootstrap(job.handoff)

    def _fail_handoff(self, handoff):
        if handoff.is_delivered:
            return
        handoff.is_kept = False
        handoff.has_failed = True
        for job in (handoff.sender, handoff.receiver):
            if job and job in job.instance.jobs:
                self._set_timer(job, TRANSFER_SECONDS, job.instance._fail, "the peer has ended the hand-off")

    def _fail(self, job, why):
        self.world.log(f"{job.request.name} fails on {self.name}: {why}")
        job.call.respond(500, {"error": {"message": f"KVTransferError: {why}", "code": 500}})
        self._abort(job)

    def _describe_handoff(self, job):
        return {}

    def _describe(self, path):
        if path == "/model_info":
            return {"weight_version": "default"}
        if path == "/v1/loads":
            return {"loads": [self._describe_load()]}
        if path != "/server_info":
            return None
        is_plain = self.pod.role == "both"
        return {
            "disaggregation_mode": "null" if is_plain else self.pod.role,
            "disaggregation_bootstrap_port": 1,
            "disaggregation_transfer_backend": "mooncake" if is_plain else "kvferry",
            "disable_radix_cache": self.pod.role == "decode",
            "enable_priority_scheduling": self.model.has_priorities,
            "schedule_low_priority_values_first": False,
            "max_running_requests": self.model.max_batch,
            "page_size": BLOCK_TOKENS,
            "served_model_name": self.model.name,
        }

    def _describe_load(self):
        return {
            "dp_rank": 0,
            "timestamp": self.world.now(),
            "num_running_reqs": 0 if self.pod.role == "prefill" else len(self.running),
            "num_waiting_reqs": len(self.jobs) - len(self.running),
            "num_used_tokens": self._count_used_tokens(),
            "max_total_num_tokens": CAPACITY_TOKENS,
            "total_prefill_uncached_tokens": 0 if self.pod.role == "decode" else self._measure_progress(),
            "disaggregation": None if self.pod.role == "both" else {"decode_transfer_queue_reqs": len(self.loading)},
            "max_running_requests": self.model.max_batch,
        }
